"""A cluster from the Debian packages, without Ansible: install, join, upgrade, remove.

These tests have machines of their own, so this file also runs alone.
"""

import logging
import shlex
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from rollout import releases
from rollout.fleet import OVERLAY, Fleet, eid
from rollout.site import REPOSITORY, Site

LOG = logging.getLogger(__name__)
pytestmark = [pytest.mark.netns, pytest.mark.timeout(1800)]
AGENT = "wgmap-agent"
SERVER = "wgmap-server"


@pytest.fixture(scope="module")
def fleet(packages: Path) -> Iterator[Fleet]:
    """Boot the map server ms1 and the hosts a1 to a3."""
    with Site() as site:
        fleet = Fleet(site, packages, ["ms1"])
        fleet.agents.clear()
        yield fleet


def write(fleet: Fleet, machine: str, path: str, text: str) -> None:
    fleet.on(machine, f"mkdir -p {Path(path).parent} && echo {shlex.quote(text)} > {path}")


def ping(fleet: Fleet, machine: str, target: str) -> None:
    fleet.until(lambda: fleet.on(machine, f"ping -nc1 -W2 {target}"), f"{machine} reaches {target}")


def addresses(fleet: Fleet, machine: str, name: str) -> set[str]:
    """Resolve a DNS name through a machine's system resolver."""
    lines = fleet.on(machine, f"getent ahosts {name}", check=False).splitlines()
    return {line.split()[0] for line in lines}


def test_a_map_server_starts_from_its_package(fleet: Fleet) -> None:
    assert "sudo wgmap-server init" in fleet.install("ms1", SERVER)
    assert fleet.on("ms1", "stat -c '%U %a' /var/lib/wgmap") == "wgmap-server 700"
    overlay = " ".join(f"--overlay {prefix}" for prefix in OVERLAY)
    fleet.on("ms1", f"wgmap-server init {overlay}")
    fleet.settle()
    assert "skuid" in fleet.on("ms1", "nft list table inet wgmap_ports")


def test_a_host_joins_at_its_first_boot_with_cloud_init(fleet: Fleet) -> None:
    fleet.install("a2", AGENT)
    assert fleet.on("a2", "find /var/lib /etc -path '*wgmap*' -name '*.key'") == ""
    invitation = fleet.on("ms1", f"wgmap invite --prefix {eid('a2')}/32")
    user_data = (REPOSITORY / "deploy/cloud-init.yml").read_text().replace("INVITATION", invitation)
    write(fleet, "a2", "/var/lib/cloud/seed/nocloud/user-data", user_data)
    write(fleet, "a2", "/var/lib/cloud/seed/nocloud/meta-data", "local-hostname: a2")
    settings = "datasource_list: [NoCloud]\nnetwork: {config: disabled}\ndisable_root: false"
    write(fleet, "a2", "/etc/cloud/cloud.cfg.d/99-test.cfg", settings)
    fleet.on("a2", "rm /etc/cloud/cloud-init.disabled")
    fleet.site.kill("a2")
    fleet.site.boot(["a2"])
    fleet.agents.append("a2")
    fleet.settle()
    assert fleet.peers()["a2"]["registered"]


def test_a_host_with_a_package_joins_with_one_command(fleet: Fleet) -> None:
    began = time.monotonic()
    invitation = fleet.on("ms1", "wgmap invite")
    assert "sudo wgmap-agent join" in fleet.install("a1", AGENT)
    joined = fleet.on("a1", f"echo {invitation} | wgmap-agent join")
    fleet.on("a1", f"ping -nc1 -W10 {eid('a2')}")
    LOG.info("invite, install, join and first ping: %.1f s", time.monotonic() - began)
    assert f"This host is a1: {eid('a1')} and fd66::1." in joined
    assert "also after a reboot, and is registered" in joined
    fleet.agents.append("a1")
    fleet.settle()


def test_systemd_resolved_queries_the_agent_only_for_peer_names(fleet: Fleet) -> None:
    ping(fleet, "a1", "a2")
    fleet.until(lambda: "127.0.0.66" in fleet.on("a1", "resolvectl dns wgm-data"), "it is set")
    for name in ("a1", "a1.wgmap"):
        assert addresses(fleet, "a2", name) == {eid("a1")}, "a2 has no IPv6 address"
    assert "fd66::1" in fleet.on("a1", "resolvectl query --type=AAAA a1.wgmap")
    assert fleet.on("a1", f"getent hosts {eid('a2')}").split() == [eid("a2"), "a2.wgmap"]
    # These machines have no other DNS server, and the agent would answer REFUSED.
    other = fleet.on("a1", "resolvectl query www.example.org 2>&1", check=False)
    assert "No appropriate name servers" in other


def test_the_agents_user_may_restore_its_systemd_resolved_settings(fleet: Fleet) -> None:
    fleet.on("a1", "resolvectl revert wgm-data")
    fleet.until(lambda: "127.0.0.66" in fleet.on("a1", "resolvectl dns wgm-data"), "it is repaired")
    assert "a1.wgmap is found" in fleet.on("a1", "wgmap-agent doctor")


def test_short_names_resolve_in_the_hosts_own_search_domain(fleet: Fleet) -> None:
    fleet.on("a1", "resolvectl domain eth0 corp.example")
    fleet.until(lambda: "~wgmap" in fleet.on("a1", "resolvectl domain wgm-data"), "it gives way")
    fleet.until(lambda: addresses(fleet, "a1", "a2.wgmap") == {eid("a2")}, "full names are found")
    assert eid("a2") not in addresses(fleet, "a1", "a2")


def test_a_cloned_machine_joins_as_a_new_host(fleet: Fleet) -> None:
    fleet.install("a3", AGENT)
    original, clone = (fleet.site.machines[name].root for name in ("a1", "a3"))
    shutil.copytree(original / "var/lib/wgmap-agent", clone / "var/lib/wgmap-agent")
    fleet.on("a3", "systemctl enable --now --no-block wgmap-agent")
    fleet.until(lambda: "cloned" in fleet.on("ms1", "wgmap events"), "the server reports the clone")
    invitation = fleet.on("ms1", "wgmap invite")
    assert "This host is a3" in fleet.on("a3", f"echo {invitation} | wgmap-agent join --new")
    fleet.agents.append("a3")
    ping(fleet, "a3", "a1.wgmap")
    ping(fleet, "a2", "a1.wgmap")


def test_packages_have_completions_and_manual_pages(fleet: Fleet) -> None:
    assert fleet.completed("a1", AGENT, "ro") == ["rotate-key"]
    for machine, programs in (("a1", [AGENT]), ("ms1", [SERVER, "wgmap"])):
        assert fleet.known_to_zsh(machine) == {name: f"_{name}" for name in programs}
        for name in programs:
            assert ".TH" in fleet.on(machine, f"zcat /usr/share/man/man8/{name}.8.gz")


def test_server_and_agent_packages_coexist_and_are_removed_independently(fleet: Fleet) -> None:
    fleet.install("a3", SERVER)
    invitation = fleet.on("ms1", "wgmap server invite a3")
    fleet.on("a3", f"echo {invitation} | wgmap-server join")
    fleet.servers.append("a3")
    fleet.settle()

    fleet.on("a3", f"dpkg --purge {AGENT}")
    # The cluster is not "healthy", because it reports the earlier clone for a quarter of an hour.
    assert [entry["authoritative"] for entry in fleet.status("a3")["servers"]] == [True, True]
    assert "skuid" in fleet.on("a3", "nft list table inet wgmap_ports")
    fleet.install("a3", AGENT)
    invitation = fleet.on("a3", "wgmap invite a3 --replace")
    fleet.on("a3", f"echo {invitation} | wgmap-agent join")
    fleet.site.kill("a3")
    fleet.site.boot(["a3"])
    fleet.settle()

    fleet.on("ms1", "wgmap server remove a3")
    fleet.servers.remove("a3")
    fleet.on("a3", f"dpkg --purge {SERVER}")
    assert "skuid" in fleet.on("a3", "nft list ruleset")
    fleet.on("a3", "systemctl restart wgmap-agent")
    ping(fleet, "a3", eid("a1"))


def test_an_upgrade_of_the_packages_loses_no_packet(fleet: Fleet) -> None:
    with fleet.watch() as watched:
        fleet.install("a2", AGENT, releases.NEXT)
        fleet.until(lambda: fleet.agent("a2")["version"] == releases.NEXT, "the agent restarts")
        fleet.install("ms1", SERVER, releases.NEXT)
        fleet.until(lambda: fleet.running() == {"ms1": releases.NEXT}, "the server restarts")
        fleet.settle()
    LOG.info("%s", watched)
    assert not watched.lost, watched


@pytest.mark.parametrize(("machine", "package"), [("a1", AGENT), ("ms1", SERVER)])
def test_remove_keeps_the_identity_and_purge_leaves_nothing(
    fleet: Fleet, machine: str, package: str
) -> None:
    running = "ip -br link; ip route show table all; nft list tables; ps -eo user:20"
    fleet.on(machine, f"dpkg --remove {package}")
    assert "wgm" not in fleet.on(machine, running)
    fleet.install(machine, package, releases.NEXT)
    fleet.until(lambda: fleet.property(machine, package, "ActiveState") == "active", "it starts")
    fleet.until(lambda: fleet.peers()["a1"]["registered"], "a1 is registered")
    fleet.on(machine, f"dpkg --purge {package}")
    assert "wgm" not in fleet.on(machine, running)
    assert fleet.on(machine, "find /etc /usr /var/lib -name '*wgmap*'") == ""
