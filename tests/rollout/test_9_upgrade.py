"""An ISP with the previous release upgrades, rolls back, upgrades again, and confirms.

The operator follows the first day of that release in its checkout, and then updates the checkout
as by `git pull`.

======  ===================================================================================
tenant  has
======  ===================================================================================
acme    a policy, the routers cpe1 and cpe2, a site behind a stock router, a revoked device
bolt    the phone, with an exit whose usage must be exact, and a hand-off to a hosted server
vault   the signed hosts s1 and s2, of which s2 stays at the previous release
======  ===================================================================================

These tests have machines of their own, so this file also runs alone.
"""

import itertools
import json
import logging
import shlex
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from rollout import previous_release
from rollout.commands import SiteError
from rollout.exit_usage import ExitUsage, with_exit
from rollout.first_day import GUIDE, PHONE, ROUTERS_LAN, Day
from rollout.fleet import SERVERS
from rollout.probes import connect, ping, wait_for
from rollout.site import Site
from wgmap import __version__

LOG = logging.getLogger(__name__)
pytestmark = [pytest.mark.netns, pytest.mark.timeout(3600)]
OLD = previous_release.VERSION
GATEWAYS = "gw1", "gw2"
ADDRESSES = {"cpe1": "10.20.0.1", "cpe2": "10.20.0.2", "s1": "10.66.0.1", "s2": "10.66.0.2"}
STAYS = "s2"
OFFICE = "office"
OFFICES_LAN = "10.20.60.1"
STOLEN = "stolen"
ROUTER = "router"  # of the hand-off
HOSTED = "172.20.5.1"
CHANGE_PAUSE_S = 2.0
LOOKUP_PAUSE_S = 1.0  # Lookups are only logged here, and more would starve the playbook.
POLICY = """
[rules.routers]
from = ["cpe"]
to = ["cpe"]
ports = ["icmp", "udp/*"]

[rules.ssh]
from = ["noc"]
to = ["cpe"]
ports = ["tcp/22"]

[rules.branches]
from = ["branch", "branch 10.20.60.0/24"]
to = ["noc", "noc 10.20.50.1/32"]
ports = ["icmp"]
"""


class Isp(Day):
    """The machines of the first day, with further hosts and devices."""

    eids = ADDRESSES

    def __init__(self, site: Site, packages: Path) -> None:
        more = "cpe2", "s1", "s2", OFFICE, STOLEN, ROUTER
        super().__init__(site, packages, previous_release.read(GUIDE), more)
        self.agents = list(ADDRESSES)
        self.usage = ExitUsage(self, "bolt", PHONE, GATEWAYS)
        self.acknowledged: set[str] = set()  # the tokens that were created during playbooks
        self._numbers = itertools.count()

    def extend_inventory(self, line: str) -> None:
        """Append a line among the hosts of the group ``agents``, with which the inventory ends."""
        with (self.checkout / "inventory.yml").open("a") as inventory:
            inventory.write(f"        {line}\n")

    def add_host(self, name: str, **variables: object) -> None:
        address = self.site.machines[name].address
        host = {"ansible_host": address, "agent_prefixes": [f"{ADDRESSES[name]}/32"], **variables}
        self.extend_inventory(f"{name}: {json.dumps(host)}")

    def wgmap(self, arguments: str) -> Any:
        """Run ``wgmap`` on the first server, and return its JSON."""
        return json.loads(self.on("ms1", f"wgmap --json {arguments}"))

    def tokens(self) -> set[str]:
        return {token["name"] for token in self.wgmap("token list")}

    def identities(self) -> dict[tuple[str, str], list[object]]:
        """Return each peer's key, addresses and rights, by its tenant and name."""
        fields = "control_key", "prefixes", "tags", "revoked", "signed"
        peers = self.wgmap("peer list")
        return {(peer["tenant"], peer["name"]): [peer[key] for key in fields] for peer in peers}

    def releases(self) -> dict[str, str | None]:
        """Return the release that each server and agent runs, and that each gateway has."""
        agents = {name: self.agent(name)["version"] for name in ADDRESSES}
        return self.running() | agents | {name: self.version(name) for name in GATEWAYS}

    def awaits_confirmation(self) -> bool:
        status = self.status()
        return bool(status["format_version"] < status["newest_format_version"])

    def wait_until_working(self) -> None:
        """Wait for every connection that the policies allow."""
        wait_for(self, "ms1", "wgmap status --check")
        wait_for(self, PHONE, self.ping_gateway())
        wait_for(self, PHONE, ping(HOSTED))
        wait_for(self, OFFICE, f"{ping(ROUTERS_LAN)} -I {OFFICES_LAN}")
        wait_for(self, "cpe1", connect(ADDRESSES["cpe2"]))
        wait_for(self, "cpe2", ping(ADDRESSES["cpe1"]))
        wait_for(self, "s1", ping(ADDRESSES["s2"]))

    def check_rights(self) -> None:
        """Assert that the allowed connections work, and the forbidden ones do not."""
        self.wait_until_working()
        self.on("cpe2", f"! {connect(ADDRESSES['cpe1'])}")
        self.on(OFFICE, f"! {ping(ADDRESSES['cpe2'])}")
        self.on(STOLEN, f"! {ping(ADDRESSES['cpe1'])}")

    @contextmanager
    def creating_tokens(self) -> Iterator[None]:
        """Create tokens at each server in turn during the block, and note the acknowledged ones.

        Tenants would not do: beyond 256 of them, usage is reported only every 15 minutes.
        """
        has_ended = threading.Event()

        def add() -> None:
            for server in itertools.cycle(SERVERS):
                name = f"added{next(self._numbers)}"
                with suppress(SiteError):  # That server is restarting.
                    self.on(server, f"wgmap token create {name} --role read")
                    self.acknowledged.add(name)
                if has_ended.wait(CHANGE_PAUSE_S):
                    return

        with ThreadPoolExecutor(1) as pool:
            adding = pool.submit(add)
            try:
                yield
            finally:
                has_ended.set()
            adding.result()


def add_signed_tenant(isp: Isp, patch: pytest.MonkeyPatch) -> None:
    """Follow the Ansible guide, with the ``wgmap`` of whichever release is checked out."""
    program = isp.site.directory / "wgmap"
    sources = ":".join(str(isp.checkout / name) for name in ("common", "cluster", "agent"))
    installed = Path(sys.executable).with_name("wgmap")
    program.write_text(f'#!/bin/sh\nPYTHONPATH={sources} exec {installed} "$@"\n')
    program.chmod(0o755)
    trust = isp.site.directory / "trust"
    isp.on("ms1", "wgmap tenant add vault")
    patch.setenv("WGMAP_SERVER", f"https://{isp.site.machines['ms1'].address}:8443")
    patch.setenv("WGMAP_CA", str(isp.checkout / ".wgmap/api.crt"))
    patch.setenv("WGMAP_TOKEN", isp.on("ms1", "wgmap token create ansible --role operate"))
    assert OLD in isp.run(f"{program} --version").output
    isp.run(f"WGMAP_TRUST={trust} {program} trust init --tenant vault")
    signed = {"agent_trust_dir": str(trust), "agent_trust_command": str(program)}
    isp.add_host("s1", agent_tenant="vault", **signed)
    isp.add_host(STAYS, agent_tenant="vault", common_version=OLD, **signed)


def add_devices(isp: Isp) -> None:
    isp.type("tenant add")
    networks = "--overlay 10.66.0.0/16 --overlay 172.20.0.0/16 --pool 10.66.0.0/24"
    isp.on("ms1", f"wgmap tenant set bolt --gateway-exit {networks}")
    isp.connect_device(with_exit(isp.type("device add").output))
    isp.add_lan(OFFICE, OFFICES_LAN)
    for name, options in (OFFICE, "--route 10.20.60.0/24"), (STOLEN, ""):
        command = f"wgmap device add {name} --tenant acme --tag branch {options}"
        isp.connect_device(isp.on("ms1", command), name)


def add_handoff(isp: Isp) -> None:
    """Lead bolt over VXLAN to a router that has the hosted server's address."""
    vxlan = "ip link add vx100 up type vxlan id 100 group 239.1.1.1 dev eth0 dstport 4789"
    for name in GATEWAYS:
        isp.on(name, f"ufw allow 4789/udp && {vxlan}")
    addresses = f"ip address add 172.20.1.1/30 dev vx100 && ip address add {HOSTED} dev lo"
    isp.on(ROUTER, f"{vxlan} && {addresses} && ip route add 10.66.0.0/16 via 172.20.1.2")
    link = {"interface": "vx100", "addresses": ["172.20.1.2/30"], "next_hops": ["172.20.1.1"]}
    instance_id = isp.wgmap("tenant show bolt")["instance_id"]
    handoff = link | {"instance_id": instance_id, "routes": ["172.20.0.0/16"]}
    variables = isp.checkout / "group_vars/shared_gateways.yml"
    variables.parent.mkdir()
    variables.write_text(json.dumps({"shared_gateway_handoffs": {"bolt": handoff}}))
    isp.run("ansible-playbook wgmap.rollout.shared_gateways")


def restrict_rights(isp: Isp) -> None:
    """Apply the policy and revoke a device, each after the connection that it ends has worked."""
    wait_for(isp, "cpe2", connect(ADDRESSES["cpe1"]))
    wait_for(isp, OFFICE, ping(ADDRESSES["cpe2"]))
    isp.on("ms1", f"echo {shlex.quote(POLICY)} > policy.toml")
    isp.on("ms1", "wgmap policy apply policy.toml --tenant acme --yes")
    wait_for(isp, STOLEN, ping(ADDRESSES["cpe1"]))
    isp.on("ms1", f"wgmap peer revoke {STOLEN} --tenant acme --yes")


@pytest.fixture(scope="module")
def fleet(packages: Path) -> Iterator[Isp]:
    with Site() as site, pytest.MonkeyPatch.context() as patch:
        isp = Isp(site, packages)
        previous_release.check_out(isp.checkout)
        isp.provide(previous_release.packages(), OLD)
        isp.make_ansible()
        isp.edit_inventory()
        isp.extend_inventory("  agent_tags: [cpe, noc]")  # of cpe1
        acme = {"agent_tenant": "acme", "agent_overlay": ["10.20.0.0/16"]}
        isp.add_host("cpe2", agent_tags=["cpe"], **acme)
        isp.type("rollout.deploy")
        add_signed_tenant(isp, patch)
        isp.run("ansible-playbook wgmap.rollout.deploy --limit s1,s2")
        add_devices(isp)
        add_handoff(isp)
        restrict_rights(isp)
        yield isp


def test_the_previous_release_works_and_is_backed_up(fleet: Isp) -> None:
    assert set(fleet.releases().values()) == {OLD}
    assert fleet.peers()["s1"]["signed"]
    fleet.check_rights()
    fleet.usage.check()
    fleet.type("rollout.backup")


def test_the_updated_checkout_keeps_the_operators_files(fleet: Isp) -> None:
    names = "inventory.yml", ".wgmap/backup.key", ".wgmap/api.crt"
    files = [fleet.checkout / name for name in names]
    before = [file.read_text() for file in files]
    fleet.check_out()
    fleet.make_ansible()
    assert [file.read_text() for file in files] == before


@pytest.mark.parametrize(
    ("arguments", "release"),
    [
        pytest.param("upgrade", __version__, id="upgrade"),
        pytest.param(f"rollback -e common_version={OLD}", OLD, id="rollback"),
        pytest.param("upgrade", __version__, id="again"),
    ],
)
def test_a_change_of_release_loses_no_change_right_usage_or_packet(
    fleet: Isp, arguments: str, release: str
) -> None:
    identities = fleet.identities()
    changes = len(fleet.acknowledged)
    fleet.usage.send()
    with (
        fleet.watch("cpe1", "cpe2", asker="cpe1", pause_s=LOOKUP_PAUSE_S) as unsigned,
        fleet.watch("s1", STAYS, asker="s1", pause_s=LOOKUP_PAUSE_S) as signed,
        fleet.creating_tokens(),
    ):
        recap = fleet.run(f"ansible-playbook wgmap.rollout.{arguments}")
        fleet.wait_until_working()
    LOG.info("%s\n%s\n%d changes", unsigned, signed, len(fleet.acknowledged) - changes)

    assert ("wgmap.rollout.confirm_upgrade" in recap.output) == (release != OLD)
    releases = fleet.releases()
    assert releases.pop(STAYS) == OLD
    assert set(releases.values()) == {release}
    assert fleet.identities() == identities
    assert len(fleet.acknowledged) > changes
    assert fleet.acknowledged <= fleet.tokens()
    fleet.check_rights()
    fleet.usage.check()
    for watched in unsigned, signed:
        assert watched.sent
        assert not watched.lost, watched


def test_tunnels_are_post_quantum_also_to_an_agent_of_the_previous_release(fleet: Isp) -> None:
    def kind(name: str, peer: str) -> str:
        fleet.on(name, ping(ADDRESSES[peer]))
        peers = fleet.agent(name)["peers"]
        prefix = f"{ADDRESSES[peer]}/32"
        return str(next(each["kind"] for each in peers if prefix in each["eids"]))

    fleet.until(lambda: kind("cpe1", "cpe2") == "hybrid", "the routers have exchanged a key")
    fleet.until(lambda: kind("s1", STAYS) == "hybrid", f"s1 has exchanged a key with {STAYS}")


def test_the_mixed_fleet_is_deployed_and_can_still_return(fleet: Isp) -> None:
    fleet.type("rollout.deploy")
    assert not any(fleet.type("rollout.deploy").changed.values())
    assert fleet.releases()[STAYS] == OLD
    assert fleet.awaits_confirmation()
    fleet.check_rights()


def test_the_confirmation_is_made_once_and_ends_the_way_back(fleet: Isp) -> None:
    confirm = "ansible-playbook wgmap.rollout.confirm_upgrade"
    assert any(fleet.run(f"{confirm} --check").changed.values())
    assert fleet.awaits_confirmation()
    assert any(fleet.run(confirm).changed.values())
    fleet.until(lambda: not fleet.awaits_confirmation(), "the cluster writes the newest format")
    assert not any(fleet.run(confirm).changed.values())

    refused = fleet.run(f"! ansible-playbook wgmap.rollout.rollback -e common_version={OLD}")
    assert f"cannot return to {OLD}" in refused.error("ms1")
    assert set(fleet.running().values()) == {__version__}
    fleet.check_rights()
    fleet.usage.check()


def test_new_servers_restore_the_backup_of_the_previous_release(fleet: Isp) -> None:
    identities = fleet.identities()
    fleet.reinstall_servers()
    fleet.type("rollout.restore")
    fleet.check_rights()
    assert set(fleet.running().values()) == {__version__}
    assert fleet.identities() == identities
    assert "ansible" in fleet.tokens()
    assert fleet.tokens().isdisjoint(fleet.acknowledged), "the backup is older than the upgrade"
