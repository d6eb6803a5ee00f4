"""An agent's reaction to unknown EIDs, forged notifications and deleted interfaces."""

import asyncio
import ipaddress
import re
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.backends import destroy_interface
from support.lanes import drill, slow
from support.netns import paused
from support.owned_twins import empty_twin_chain
from support.processes.agents import AgentHost
from support.processes.fleet import Fleet, contact, fleet
from support.waiting import TIMEOUT_S, eventually
from wgmap.lisp import codec
from wgmap.lisp.messages import LISP_PORT, Eid, Locator, MapNotify, Record
from wgmap.net import udp
from wgmap.protocol.devices import GATEWAY_PORT
from wgmap_agent.config import ControlSection
from wgmap_agent.core.settings import Settings
from wgmap_agent.host.firewall.table import table_name

pytestmark = pytest.mark.netns


@pytest.mark.slow
async def test_senders_to_unknown_eids_get_an_icmp_error_at_once(tmp_path: Path) -> None:
    async with fleet(tmp_path, 1) as bed:
        for source, target in (
            (bed.a1.namespace, "10.66.9.9"),
            (bed.a1.namespace, "fd66::99"),
            (bed.a1.lan, "10.77.9.9"),
            (bed.a1.lan, "fd88:9::9"),
        ):
            text = await asyncio.to_thread(
                source.run, "ping", "-n", "-c1", "-W30", target, timeout_s=TIMEOUT_S, check=False
            )
            assert "nreachable" in text, (target, text)  # ICMP: Host, ICMPv6: Address
            assert "+1 errors" in text
        assert bed.a1.counter("lookup_timed_out") == 0, "the errors come from negative answers"


CONTACT = 3 << 62
RESTARTED = "restarting the agent's interfaces"


def forged_push(target: str) -> bytes:
    network = ipaddress.ip_network(target)
    locator = Locator(ipaddress.ip_address("192.0.2.66"), 51820, bytes(31) + b"\x09")
    # The nonce announces a contact. Other notifications are accepted only for known peers.
    return codec.encode(MapNotify(CONTACT | 7, (Record(Eid(network), (locator,), version=9),)))


def receiver_in(agent: AgentHost, address: ipaddress.IPv6Address, port: int) -> socket.socket:
    with agent.namespace.entered():
        return udp.open_socket(address, port)


async def silence_server(bed: Fleet) -> None:
    """End the server's own notifications, which the agent counts like those of a test."""
    bed.server.silent = True
    bed.server.send_lisp(bed.a1.control_address, b"\0")  # It arrives after all that are under way.
    await eventually(lambda: bed.a1.counter("datagram_malformed"))


@pytest.mark.guarantee
@pytest.mark.slow
async def test_a_notification_from_the_underlay_is_not_accepted(tmp_path: Path) -> None:
    async with fleet(tmp_path, 0, count=1) as bed:
        a1 = bed.a1
        server = bed.server
        await silence_server(bed)
        before = a1.status()["counters"]
        evil = bed.net.bed.namespace("e")
        near, far = bed.net.bed.veth(
            evil, a1.namespace, ["2001:db8:e::2/64"], ["2001:db8:e::1/64"], label="e"
        )
        evil.ip("addr", "add", f"{server.address}/128", "dev", "lo", "nodad")
        evil.ip("route", "add", f"{a1.control_address}/128", "via", "2001:db8:e::1", "dev", near)
        with evil.entered():
            sender = udp.open_socket(server.address, LISP_PORT)
        # Another socket on the same address shows that the datagram does reach the host.
        witness = receiver_in(a1, a1.control_address, LISP_PORT + 1)
        assert a1.process is not None
        table = table_name(a1.tun)
        # The socket refuses it by itself, so the chain that would drop it first is emptied.
        with sender, witness, paused(a1.process.pid):
            a1.namespace.run("nft", f"flush chain inet {table} control_prerouting")
            empty_twin_chain(a1.namespace, a1.process.pid, table, "control_prerouting")
            for port in (LISP_PORT, LISP_PORT + 1):
                sender.sendto(forged_push("10.66.9.9/32"), (str(a1.control_address), port))
            witness.settimeout(TIMEOUT_S)
            assert witness.recv(2000) == forged_push("10.66.9.9/32")
        status = a1.status()
        assert status["peers"] == []
        for name in ("notification_received", "datagram_unknown_source"):
            assert status["counters"].get(name) == before.get(name)
        assert far in a1.namespace.ip("-o", "link")


@pytest.mark.slow
async def test_a_notification_through_the_control_tunnel_is_accepted(tmp_path: Path) -> None:
    """The control for the previous test: the same message is accepted from a server."""
    async with fleet(tmp_path, 0, count=1) as bed:
        await silence_server(bed)
        before = bed.a1.status()["counters"].get("notification_received", 0)
        bed.server.send_lisp(bed.a1.control_address, forged_push("10.66.9.9/32"))
        await eventually(
            lambda: bed.a1.status()["counters"].get("notification_received", 0) > before
        )


def session_age_s(agent: AgentHost) -> float:
    [peer] = agent.status()["peers"]
    return float(peer["last_handshake_s"] or 0)


@pytest.mark.parametrize(
    "fault",
    [*slow("delete tun", "delete control", "kill data"), *drill("delete data", "kill control")],
)
async def test_an_interface_that_vanishes_is_recreated(tmp_path: Path, fault: str) -> None:
    how, which = fault.split()
    async with fleet(tmp_path, 0) as bed:
        a1 = bed.a1
        await contact(bed)
        # A contact right after a handshake is mistaken for the contact that caused it. The peer
        # would then answer into the lost session until the next handshake.
        await eventually(lambda: session_age_s(bed.a2) > Settings().staleness_s)
        if how == "kill":
            destroy_interface(a1.namespace, getattr(a1, which))
        else:
            a1.namespace.ip("link", "del", getattr(a1, which))
        await eventually(lambda: bool(re.search(RESTARTED, a1.log())))
        await eventually(a1.registered)
        await contact(bed)


@pytest.mark.guarantee
@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True])
async def test_no_user_can_take_a_port_that_the_agent_needs(
    tmp_path: Path, is_shared: bool
) -> None:
    """A shared port looks free until WireGuard binds it."""
    metrics_port = 9587
    sections = {"metrics": {"listen": f"127.0.0.1:{metrics_port}"}}
    async with fleet(tmp_path, 0, sections=sections) as bed:
        a1 = bed.a1
        await asyncio.to_thread(a1.ask, "down", "--config", str(a1.config))
        with ExitStack() as stack:
            with a1.namespace.entered():
                stack.enter_context(socket.create_server(("127.0.0.1", metrics_port)))
                anywhere = ipaddress.IPv6Address("::")
                for port in (LISP_PORT, ControlSection().port):
                    stack.enter_context(udp.open_socket(anywhere, port, is_shared=is_shared))
            await asyncio.to_thread(a1.start)
            # Only a server's notification can tell the agent of this peer.
            await asyncio.to_thread(bed.a2.namespace.run, "ping", "-c1", "-w30", a1.eids[0])
            assert "metrics at" in str(a1.status()["problems"])
        await eventually(lambda: "metrics at" not in str(a1.status()["problems"]))
    assert GATEWAY_PORT < socket.IPPORT_RESERVED
