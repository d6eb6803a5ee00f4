"""An ISP with three tenants takes a customer through its whole life, on real hosts.

All tenants have the same addresses and the same names. Root on a server only makes the instances
and their tokens, and ends them. Everything else is ``wgmap --server`` with a tenant's token, from
a machine that is neither a server nor a peer.
"""

import json
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any

import pytest

from support.builders import tls
from support.lab import COMMAND_S, Lab, execute, program, running_lab
from support.waiting import wait_until
from wgmap.config import to_toml
from wgmap.errors import ExitCode
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.inventory import ServerEntry
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.topology import Agent

pytestmark = pytest.mark.netns
API_PORT = 8443
OVERLAY = "10.1.0.0/16"
# In every tenant the office joins first and the shop second, so they get these addresses.
OFFICE = "10.1.0.1"
SHOP = "10.1.0.2"
MOVED_SHOP = "10.1.7.7"
PING_WAIT_S = 1.0


@dataclass(frozen=True)
class Tenant:
    """A tenant's provisioning system: a token, and the command line on the portal's machine."""

    lab: Lab
    token: str
    servers: Sequence[ServerEntry]

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run ``wgmap --json`` over TLS, without checking its exit code."""
        urls = [f"--server=https://{server.underlay}:{API_PORT}" for server in self.servers]
        argv = [program("wgmap"), *urls, f"--ca={self.lab.directory}/tls.crt", "--json", *arguments]
        portal = self.lab.plan.bare[-1]
        return execute(*shell.inside(portal.netns, argv), env={"WGMAP_TOKEN": self.token})

    def wgmap(self, *arguments: str) -> Any:
        """Return the result of a command."""
        done = self.run(*arguments)
        assert done.returncode == ExitCode.OK, done.stderr
        return json.loads(done.stdout)

    def names(self, *filters: str) -> list[str]:
        """Return the names of the peers that the token sees."""
        return [peer["name"] for peer in self.wgmap("peer", "list", *filters)]

    def connect(self, host: Agent, name: str, *options: str) -> str:
        """Invite a host and let it join with these options. Return its address."""
        invitation = self.wgmap("invite", name)["invitation"]
        state = self.lab.paths.state(host.name)
        argv = [program("wgmap-agent"), "join", f"--state-dir={state}", "--json", *options]
        output = shell.run(shell.inside(host.netns, argv), text=invitation, timeout_s=COMMAND_S)
        [prefix] = json.loads(output)["prefixes"]
        return str(prefix).removesuffix("/32")


@pytest.fixture
def isp(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Three servers with the API over TLS, five hosts that have not joined, and the portal."""
    with running_lab(tmp_path_factory.mktemp("isp"), "--agents=0", "--hosts=6", "--patient") as lab:
        servers = lab.file.servers
        files = tls.make(lab.directory, *(str(server.underlay) for server in servers))

        def open_api(server: ServerEntry) -> None:
            section = {
                "listen": f"{server.underlay}:{API_PORT}",
                "certificate": str(files.certificate),
                "key": str(files.key),
            }
            server.config.write_text(f"{server.config.read_text()}\n{to_toml({'admin': section})}")
            reload = program("wgmap-server"), "reload", f"--config={server.config}"
            lab.run(server.netns, *reload, timeout_s=COMMAND_S)

        with ThreadPoolExecutor() as pool:
            list(pool.map(open_api, servers))
        lab.wait_until_healthy()
        yield lab


def add_tenant(lab: Lab, name: str) -> Tenant:
    lab.wgmap("instance", "add", name, f"--overlay={OVERLAY}", "--pool=10.1.0.0/24")
    token = lab.wgmap("token", "create", name, "--role=operate", f"--instance={name}")
    return Tenant(lab, token.strip(), lab.file.servers)


def reaches(host: Agent, address: str) -> bool:
    return first_reply_ms(host.netns, address, PING_WAIT_S) is not None


def wait_for_traffic(host: Agent, address: str) -> None:
    wait_until(lambda: reaches(host, address), f"{host.name} reaches {address}")


def wait_for_cut(lab: Lab, host: Agent, address: str) -> None:
    """Wait until a host has dropped its only tunnel, and check that it gets no new one."""
    wait_until(lambda: not show(lab, host, "peers"), f"{host.name} has no tunnel")
    assert not reaches(host, address)


def show(lab: Lab, host: Agent, field: str) -> list[str]:
    """Return a field of ``wg show`` for a host's data interface."""
    return lab.run(host.netns, "wg", "show", host.data_interface, field).split()


def test_three_tenants_take_a_customer_through_its_life(isp: Lab) -> None:
    office, shop, blue_office, blue_shop, cyan_office, _ = isp.plan.bare
    acme, blue, cyan = (add_tenant(isp, name) for name in ("acme", "blue", "cyan"))

    # The same names and addresses are free in every tenant.
    with ThreadPoolExecutor() as pool:
        offices = office, blue_office, cyan_office
        addresses = pool.map(Tenant.connect, (acme, blue, cyan), offices, ["office"] * 3)
        assert list(addresses) == [OFFICE] * 3
        addresses = pool.map(Tenant.connect, (acme, blue), (shop, blue_shop), ["shop"] * 2)
        assert list(addresses) == [SHOP] * 2

    # Traffic stays within a tenant, and so does a token's view.
    for source, target in ((office, shop), (blue_office, blue_shop)):
        wait_for_traffic(source, SHOP)
        peers = wait_until(lambda: show(isp, source, "peers"), "there is a tunnel")  # noqa: B023
        assert peers == show(isp, target, "public-key")
    assert not reaches(cyan_office, SHOP)
    wait_until(lambda: acme.names("--online") == ["office", "shop"], "both hosts are online")
    assert cyan.names() == ["office"]
    for command in (("list",), ("delete", "shop")):
        assert "no instance acme" in cyan.run("peer", *command, "--instance=acme").stderr

    # The customer gets another address, and nobody touches its host.
    acme.wgmap("peer", "set", "shop", f"--prefix={MOVED_SHOP}")
    wait_until(lambda: acme.wgmap("peer", "show", "shop")["applied"], "the host has followed")
    wait_for_traffic(office, MOVED_SHOP)
    wait_until(lambda: not reaches(office, SHOP), "the former address is gone")

    # It does not pay its bill, and then it does.
    acme.wgmap("peer", "suspend", "shop")
    wait_for_cut(isp, office, MOVED_SHOP)
    assert not reaches(shop, OFFICE)
    assert (acme.names("--state=suspended"), blue.names("--state=suspended")) == (["shop"], [])
    acme.wgmap("peer", "resume", "shop")
    wait_for_traffic(office, MOVED_SHOP)

    # It cancels, and the next customer gets its name and its router.
    acme.wgmap("peer", "delete", "shop")
    wait_for_cut(isp, office, MOVED_SHOP)
    assert acme.names() == ["office"]
    wait_for_traffic(office, acme.connect(shop, "shop", "--new"))
    actions = [row["action"] for row in acme.wgmap("audit") if row["subject"] == "shop"]
    assert actions == ["enrol", "set", "suspend", "resume", "delete", "enrol"]

    # The other tenant's shop has noticed nothing.
    wait_for_traffic(blue_office, SHOP)
    assert [row["action"] for row in blue.wgmap("audit") if row["subject"] == "shop"] == ["enrol"]

    isp.wgmap("token", "revoke", "acme")
    isp.settle()
    for server in isp.file.servers:
        check_tokens_at(server, revoked=acme, valid=blue)
    suspend_and_delete(isp, "blue", blue_office, blue_shop)
    wait_for_traffic(shop, OFFICE)


def suspend_and_delete(isp: Lab, tenant: str, office: Agent, shop: Agent) -> None:
    """A whole tenant does not pay its bill, pays it, and leaves."""
    isp.wgmap("instance", "suspend", tenant)
    wait_for_cut(isp, office, SHOP)
    isp.wgmap("instance", "resume", tenant)
    wait_for_traffic(office, SHOP)
    wait_until(lambda: show(isp, shop, "peers"), "there is a tunnel")
    isp.wgmap("instance", "delete", tenant, "--with-peers", "--yes")
    for host in (office, shop):
        wait_until(lambda: not show(isp, host, "peers"), "its tunnel is gone")  # noqa: B023


def check_tokens_at(server: ServerEntry, *, revoked: Tenant, valid: Tenant) -> None:
    """Check that a server refuses one token and still accepts the other."""
    revoked = replace(revoked, servers=[server])
    valid = replace(valid, servers=[server])
    assert "needs a valid bearer token" in revoked.run("peer", "list").stderr
    assert valid.run("peer", "list").returncode == ExitCode.OK
