"""A server with three responders, and real hosts in the tenants of the second and the third."""

import json
from collections.abc import Iterator
from functools import partial
from typing import Any

import dns.message
import dns.query
import pytest

from support.lab import COMMAND_S, Lab, program, settling_lab
from support.netns import Namespace
from support.processes.probe import Probe
from support.signals import kill
from support.waiting import TIMEOUT_S, wait_until
from wgmap.config import to_toml
from wgmap_agent.host.names.dns import LISTEN
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.topology import Agent

pytestmark = [pytest.mark.netns, pytest.mark.slow]
OPTIONS = "--servers=1", "--responders=3", "--agents=0", "--hosts=4"
# In both tenants the office joins first and the shop second.
OFFICE = "10.1.0.1"
SHOP = "10.1.0.2"
MOVED_SHOP = "10.1.7.7"
CHECKS = "wgmap_server_responder_check_received_total"


@pytest.fixture
def isp(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """The lab, after a reload that has restarted every responder and switched the metrics on."""
    with settling_lab(tmp_path_factory.mktemp("isp"), *OPTIONS) as lab:
        [server] = lab.file.servers
        section = to_toml({"metrics": {"listen": f"{lab.directory}/metrics.sock"}})
        server.config.write_text(f"{server.config.read_text()}\n{section}")
        reload = program("wgmap-server"), "reload", f"--config={server.config}"
        lab.run(server.netns, *reload, timeout_s=COMMAND_S)
        lab.wait_until_healthy()
        yield lab


def wgmap(lab: Lab, *arguments: str) -> Any:
    return json.loads(lab.wgmap("--json", *arguments))


def join(lab: Lab, host: Agent, tenant: str, name: str) -> None:
    invitation = wgmap(lab, "invite", name, f"--tenant={tenant}")["invitation"]
    argv = [program("wgmap-agent"), "join", f"--state-dir={lab.paths.state(host.name)}"]
    shell.run(shell.inside(host.netns, argv), text=invitation, timeout_s=COMMAND_S)


def reaches(host: Agent, address: str) -> bool:
    return first_reply_ms(host.netns, address, TIMEOUT_S) is not None


def resolve(host: Agent, name: str) -> list[str]:
    with Namespace(host.netns).entered():
        message = dns.query.udp(dns.message.make_query(name, "A"), str(LISTEN), timeout=TIMEOUT_S)
    return [str(data) for rrset in message.answer for data in rrset]


def is_traced(lab: Lab, tenant: str) -> bool:
    """Return whether a trace from a tenant's office to its shop shows their notifications."""
    arguments = "--json", "trace", SHOP, "--from=office", f"--tenant={tenant}"
    view = json.loads(lab.wgmap(*arguments, check=False))["contacts"]  # None if it ended early
    return bool(view) and {contact["tenant"] for contact in view["contacts"]} == {tenant}


def test_each_responder_serves_its_tenants_and_restarts_alone(isp: Lab) -> None:
    [server] = isp.server_names
    office, shop, blue_office, blue_shop = isp.plan.bare
    for tenant, hosts in (("acme", (office, shop)), ("blue", (blue_office, blue_shop))):
        isp.wgmap("tenant", "add", tenant, "--overlay=10.1.0.0/16", "--pool=10.1.0.0/24")
        for host, name in zip(hosts, ("office", "shop"), strict=True):
            join(isp, host, tenant, name)
    isp.settle()

    # The first responder has issued the cookies, and the others have accepted them.
    for tenant, host in (("acme", office), ("blue", blue_office)):
        assert reaches(host, SHOP)
        assert wait_until(partial(resolve, host, "shop.wgmap"), "the name resolves") == [SHOP]
        isp.settle()
        assert wgmap(isp, "resolve", SHOP, f"--tenant={tenant}")["endpoints"]
        wait_until(partial(is_traced, isp, tenant), "the tenant's responder answers a trace")

    probe = Probe(isp.directory / "metrics.sock")
    wait_until(lambda: probe.value("wgmap_server_responders") == 3, "all responders report")
    wait_until(lambda: probe.value("wgmap_server_responder_table_peers") == 4, "peers count once")
    checks = probe.value(CHECKS)

    before = isp.processes(server)
    old_pid = before.pop("responder-1")
    assert old_pid is not None
    kill(old_pid)
    wait_until(lambda: isp.role_pid(server, "responder-1") not in (None, old_pid), "it restarts")
    wait_until(lambda: probe.well() and probe.value(CHECKS) > checks, "it goes on counting")
    isp.wait_until_healthy()
    assert before.items() <= isp.processes(server).items()
    assert probe.value("process_resident_memory_bytes", process="responder-2")

    # A host changes its tenant, and so its responder.
    changes = "--move-to=blue", "--name=stall", f"--prefix={MOVED_SHOP}"
    isp.wgmap("peer", "set", "shop", "--tenant=acme", *changes)
    assert reaches(blue_office, MOVED_SHOP)
    assert reaches(shop, OFFICE)
    list_peers = partial(isp.run, office.netns, "wg", "show", office.data_interface, "peers")
    wait_until(lambda: not list_peers().split(), "its former neighbour closes the tunnel")
