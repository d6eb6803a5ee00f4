"""An ISP with three tenants takes a customer through its whole life, on real hosts.

All tenants have the same addresses and the same names. Root on a server only makes the tenants
and their tokens, and ends them. Everything else is ``wgmap --server`` with a tenant's token, from
a machine that is neither a server nor a peer.
"""

import json
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass, replace
from io import StringIO
from threading import Lock
from typing import Any

import pytest

from support.builders import tls
from support.lab import COMMAND_S, Lab, program, settling_lab
from support.netns import Namespace
from support.waiting import TIMEOUT_S, wait_until
from wgmap.config import to_toml
from wgmap.errors import ExitCode
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.inventory import ServerEntry
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.topology import Agent
from wgmap_cluster.cli.main import main

pytestmark = [pytest.mark.netns, pytest.mark.slow]
OPTIONS = "--servers=2", "--agents=0", "--hosts=6"
API_PORT = 8443
OVERLAY = "10.1.0.0/16"
# In every tenant the office joins first and the shop second, so they get these addresses.
OFFICE = "10.1.0.1"
SHOP = "10.1.0.2"
MOVED_SHOP = "10.1.7.7"
SILENCE_S = 1.0  # the window in which no reply may arrive
TERMINAL = Lock()  # Threads share the environment and the standard streams.


@dataclass(frozen=True)
class Tenant:
    """A tenant's provisioning system: a token, and the command line on the portal's machine."""

    lab: Lab
    token: str
    servers: Sequence[ServerEntry]

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run ``wgmap --json`` over TLS, without checking its exit code.

        It runs in this process, because its start costs far more than its work.
        """
        urls = [f"--server=https://{server.underlay}:{API_PORT}" for server in self.servers]
        argv = [*urls, f"--ca={self.lab.directory}/tls.crt", "--json", *arguments]
        portal = Namespace(self.lab.plan.bare[-1].netns)
        with (
            TERMINAL,
            portal.entered(),
            pytest.MonkeyPatch.context() as patch,
            redirect_stdout(StringIO()) as stdout,
            redirect_stderr(StringIO()) as stderr,
        ):
            patch.setenv("WGMAP_TOKEN", self.token)
            code = main(argv)
        return subprocess.CompletedProcess(argv, code, stdout.getvalue(), stderr.getvalue())

    def wgmap(self, *arguments: str) -> Any:
        """Return the result of a command."""
        done = self.run(*arguments)
        assert done.returncode == ExitCode.OK, done.stderr
        return json.loads(done.stdout)

    def change(self, *arguments: str) -> None:
        """Run a command, and wait for its effect."""
        self.wgmap(*arguments)
        self.lab.settle()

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
    """Two servers with the API over TLS, five hosts that have not joined, and the portal."""
    with settling_lab(tmp_path_factory.mktemp("isp"), *OPTIONS) as lab:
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
    lab.wgmap("tenant", "add", name, f"--overlay={OVERLAY}", "--pool=10.1.0.0/24")
    token = lab.wgmap("token", "create", name, "--role=operate", f"--tenant={name}")
    return Tenant(lab, token.strip(), lab.file.servers)


def reaches(host: Agent, address: str, wait_s: float = TIMEOUT_S) -> bool:
    return first_reply_ms(host.netns, address, wait_s) is not None


def assert_cut(lab: Lab, host: Agent, address: str) -> None:
    """Check that a host has dropped its only tunnel, and gets no new one."""
    assert not show(lab, host, "peers")
    assert not reaches(host, address, SILENCE_S)


def show(lab: Lab, host: Agent, field: str) -> list[str]:
    """Return a field of ``wg show`` for a host's data interface."""
    return lab.run(host.netns, "wg", "show", host.data_interface, field).split()


def test_a_customers_whole_life_cycle_works_among_three_isolated_tenants(isp: Lab) -> None:
    office, shop, blue_office, blue_shop, cyan_office, _ = isp.plan.bare
    acme, blue, cyan = (add_tenant(isp, name) for name in ("acme", "blue", "cyan"))

    # The same names and addresses are free in every tenant.
    with ThreadPoolExecutor() as pool:
        offices = office, blue_office, cyan_office
        addresses = pool.map(Tenant.connect, (acme, blue, cyan), offices, ["office"] * 3)
        assert list(addresses) == [OFFICE] * 3
        addresses = pool.map(Tenant.connect, (acme, blue), (shop, blue_shop), ["shop"] * 2)
        assert list(addresses) == [SHOP] * 2
    isp.settle()

    # Traffic stays within a tenant, and so does a token's view.
    for source, target in ((office, shop), (blue_office, blue_shop)):
        assert reaches(source, SHOP)
        isp.settle()
        assert show(isp, source, "peers") == show(isp, target, "public-key")
    assert not reaches(cyan_office, SHOP, SILENCE_S)
    wait_until(lambda: acme.names("--online") == ["office", "shop"], "both hosts are online")
    assert cyan.names() == ["office"]
    for command in (("list",), ("delete", "shop")):
        assert "no tenant acme" in cyan.run("peer", *command, "--tenant=acme").stderr

    # The customer gets another address, and nobody touches its host.
    acme.change("peer", "set", "shop", f"--prefix={MOVED_SHOP}")
    assert acme.wgmap("peer", "show", "shop")["applied"], "the host has followed"
    assert reaches(office, MOVED_SHOP)
    assert not reaches(office, SHOP, SILENCE_S), "the former address is gone"

    # It does not pay its bill, and then it does.
    acme.change("peer", "suspend", "shop")
    assert_cut(isp, office, MOVED_SHOP)
    assert not reaches(shop, OFFICE, SILENCE_S)
    assert (acme.names("--state=suspended"), blue.names("--state=suspended")) == (["shop"], [])
    acme.change("peer", "resume", "shop")
    assert reaches(office, MOVED_SHOP)

    # It cancels, and the next customer gets its name and its router.
    acme.change("peer", "delete", "shop")
    assert_cut(isp, office, MOVED_SHOP)
    assert acme.names() == ["office"]
    address = acme.connect(shop, "shop", "--new")
    isp.settle()
    assert reaches(office, address)
    actions = [row["action"] for row in acme.wgmap("audit") if row["subject"] == "shop"]
    assert actions == ["enrol", "set", "suspend", "resume", "delete", "enrol"]

    # The other tenant's shop has noticed nothing.
    assert reaches(blue_office, SHOP)
    assert [row["action"] for row in blue.wgmap("audit") if row["subject"] == "shop"] == ["enrol"]

    isp.wgmap("token", "revoke", "acme")
    for server in isp.file.servers:
        check_tokens_at(server, revoked=acme, valid=blue)
    suspend_and_delete(isp, "blue", blue_office, blue_shop)
    assert reaches(shop, OFFICE)


def suspend_and_delete(isp: Lab, tenant: str, office: Agent, shop: Agent) -> None:
    """A whole tenant does not pay its bill, pays it, and leaves."""
    isp.wgmap("tenant", "suspend", tenant)
    assert_cut(isp, office, SHOP)
    isp.wgmap("tenant", "resume", tenant)
    assert reaches(office, SHOP)
    isp.settle()
    assert show(isp, shop, "peers"), "there is a tunnel"
    isp.wgmap("tenant", "delete", tenant, "--with-peers", "--yes")
    for host in (office, shop):
        assert not show(isp, host, "peers"), "its tunnel is gone"


def check_tokens_at(server: ServerEntry, *, revoked: Tenant, valid: Tenant) -> None:
    """Check that a server refuses one token and still accepts the other."""
    revoked = replace(revoked, servers=[server])
    valid = replace(valid, servers=[server])
    assert "needs a valid bearer token" in revoked.run("peer", "list").stderr
    assert valid.run("peer", "list").returncode == ExitCode.OK
