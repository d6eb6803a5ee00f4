"""An agent routes for a network, also if the overlay covers addresses of the underlay."""

import asyncio
import socket
from pathlib import Path

import pytest

from support.flows import PORT, exchange
from support.lanes import drill, slow
from support.netns import paused
from support.processes.agents import AgentHost, Sections
from support.processes.fleet import Fleet, fleet
from support.processes.map_server import OVERLAY
from support.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.netns

# This overlay covers the underlay addresses of both agents and of the map server.
WIDE = [*OVERLAY, "192.0.0.0/16", "2001:db8::/32"]
COVERING: Sections = {
    "agent": {"overlay": WIDE},
    "underlay": {"fwmark": 0x77676D},
}
OUTSIDE = ("203.0.113.0/24", "2001:db9::/64")


def foreign_routes(agent: AgentHost) -> list[str]:
    """Return the routes of the main table that are not the agent's."""
    lines: list[str] = []
    for family in ("-4", "-6"):
        lines += agent.namespace.ip(family, "route", "show", "table", "main").splitlines()
    own = agent.interfaces
    return sorted(line for line in lines if not any(f"dev {name} " in line for name in own))


async def all_ways(bed: Fleet) -> None:
    """Send between the hosts and between their LANs, in both families and directions.

    The first exchange only sets the tunnel up. Without delay the notification can lose its race, so
    that exchange is not counted.
    """
    await exchange(bed.a1.namespace, bed.a2.namespace, bed.a2.eids[0], 5)
    for host, other in ((bed.a1, bed.a2), (bed.a2, bed.a1)):
        for family in (0, 1):
            own = await exchange(host.namespace, other.namespace, other.eids[family], 20)
            assert own.lost == [], host.log()
            behind = await exchange(host.lan, other.lan, other.lan_hosts[family], 20)
            assert behind.lost == [], host.log()


@pytest.mark.guarantee
@pytest.mark.parametrize(
    ("delay_ms", "rp_filter"), [(20, 1), *slow((0, 0)), *drill((0, 1), (20, 0))]
)
async def test_an_overlay_that_covers_the_underlay_causes_no_recursive_routing(
    tmp_path: Path, rp_filter: int, delay_ms: float
) -> None:
    async with fleet(tmp_path, delay_ms, rp_filter=rp_filter, sections=COVERING) as bed:
        await all_ways(bed)
        for agent in bed.agents:
            text = agent.namespace.run("wg", "show", agent.data, "fwmark")
            assert text.strip() == "0x77676d"
            # Applications' packets to the underlay enter the overlay, but marked packets do not.
            agent.namespace.ip("route", "add", "192.0.3.0/24", "via", "192.0.2.1")
            plain, marked = (
                agent.namespace.ip("route", "get", "192.0.3.99", *mark)
                for mark in ((), ("mark", "0x77676d"))
            )
            assert f"dev {agent.data}" in plain
            assert f"dev {agent.port}" in marked


@pytest.mark.guarantee
@pytest.mark.slow
async def test_prefixes_outside_the_overlay_are_left_alone(tmp_path: Path) -> None:
    """Split tunnelling: nothing of the main table changes, whatever the overlay covers."""
    plain: Sections = {}
    for number, sections in enumerate((plain, COVERING)):
        directory = tmp_path / str(number)
        directory.mkdir()
        async with fleet(directory, 0, sections=sections) as bed:
            host = bed.a1
            for prefix, via in zip(OUTSIDE, host.lan_hosts, strict=True):
                host.namespace.ip("route", "add", prefix, "via", via)
            before = foreign_routes(host)
            await asyncio.to_thread(host.terminate)
            await asyncio.to_thread(host.start)
            await all_ways(bed)
            assert foreign_routes(host) == before
            for prefix, via in zip(OUTSIDE, host.lan_hosts, strict=True):
                target = prefix.replace("0/24", "9").replace("::/64", "::9")
                assert f"via {via}" in host.namespace.ip("route", "get", target)


@pytest.mark.slow
async def test_a_newly_configured_routing_table_replaces_the_old_table(tmp_path: Path) -> None:
    async with fleet(tmp_path, 0) as bed:
        host = bed.a1
        await asyncio.to_thread(host.terminate)
        host.write_config([bed.server], {"underlay": {"table": 5000, "fwmark": 7}})
        await asyncio.to_thread(host.start)
        assert "lookup 4342" not in host.namespace.ip("rule")
        routes = host.namespace.ip("route", "show", "table", "all", "10.66.0.0/16").splitlines()
        assert ["table 5000" in route for route in routes] == [True]
        await all_ways(bed)


@pytest.mark.guarantee
@pytest.mark.slow
async def test_a_peer_reaches_no_other_network_behind_a_router(tmp_path: Path) -> None:
    """The sender has no agent, and makes its WireGuard carry packets for a private network."""
    private = "203.0.113.9"
    async with fleet(tmp_path, 0) as bed:
        sender, router = bed.a1, bed.a2
        public = router.lan_hosts[0]
        router.lan.ip("address", "add", private, "dev", "lo")
        router.namespace.ip("route", "add", private, "via", public)
        await exchange(sender.namespace, router.lan, public, 5)
        await eventually(lambda: [peer["state"] for peer in router.status()["peers"]] == ["up"])
        await eventually(lambda: [peer["state"] for peer in sender.status()["peers"]] == ["up"])
        await asyncio.to_thread(sender.terminate)  # Its tunnel stays.
        key = sender.namespace.run("wg", "show", sender.data, "peers").strip()
        sender.namespace.run("wg", "set", sender.data, "peer", key, "allowed-ips", "0.0.0.0/0")
        sender.namespace.run("nft", "flush", "ruleset")
        sender.namespace.ip("route", "add", private, "dev", sender.data, "src", sender.eids[0])
        with router.lan.entered():
            listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        with sender.namespace.entered():
            client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)

        async def first_to_arrive() -> str:
            for address in (private, public):
                client.sendto(address.encode(), (address, PORT))
            return (await asyncio.to_thread(listener.recv, 64)).decode()

        with listener, client:
            listener.settimeout(TIMEOUT_S)
            listener.bind(("", PORT))
            assert await first_to_arrive() == public
            assert router.process is not None
            with paused(router.process.pid):
                router.namespace.run("nft", "flush", "ruleset")
                assert await first_to_arrive() == public, "no flush removes the owned twin"
                router.process.terminate()  # The agent finds the flush and this signal together.
            await asyncio.to_thread(router.process.wait, TIMEOUT_S)
            assert await first_to_arrive() == public, "the rules outlast the agent"
            router.namespace.run("nft", "flush", "ruleset")
            assert await first_to_arrive() == private, "only the router's rules were in the way"
