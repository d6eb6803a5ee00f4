"""The networks of a lab's group, without daemons; the tests of gateways use the rest."""

import json
import socket
from collections.abc import Iterator
from ipaddress import ip_address

import pytest

from support.lab import bare_underlay
from support.waiting import wait_until
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.crowd import noise
from wgmap_chaos.lab import discovery, gateways, topology
from wgmap_chaos.lab.namespace import Namespace, socket_in
from wgmap_chaos.lab.netem import Quality
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.topology import (
    CONTROL_PREFIX,
    FLOATING,
    LAN_ROUTER,
    Agent,
    GroupOptions,
    Topology,
)
from wgmap_chaos.lab.underlay import Underlay, plug_in
from wgmap_chaos.workloads import initiations
from wgmap_chaos.workloads.initiations import SOURCES, Kind

pytestmark = [pytest.mark.netns, pytest.mark.slow]
Made = tuple[Topology, Underlay]


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Made]:
    group = GroupOptions("access", ("a1", "a2"), has_lan=True)
    plan = topology.plan(tmp_path_factory.mktemp("group"), 1, 2, group=group)
    with bare_underlay(plan) as underlay:
        plan.paths.gateway_key.parent.mkdir()
        gateways.prepare(plan)
        plug_in(plan.device(1))
        yield plan, underlay


def wait_for_neighbour(netns: str, address: object, member: Agent, link: str) -> None:
    """Wait, without sending anything, until a neighbour's cache points to a member's link."""
    [details] = json.loads(Namespace(member.netns).ip("-json", "link", "show", link))
    wait_until(
        lambda: details["address"] in Namespace(netns).ip("neighbour", "show", str(address)),
        f"{netns} has {address} at {member.name}",
    )


@pytest.mark.parametrize("delay_ms", [20, 0])
def test_neighbour_caches_follow_a_moved_floating_address_at_once(
    made: Made, delay_ms: float
) -> None:
    """Without the announcement they would go on sending to the old member."""
    plan, underlay = made
    assert plan.group is not None
    lan = plan.group.lan_netns
    assert lan is not None
    floating = gateways.FloatingAddress(plan.group)
    underlay.set(Quality(delay_ms))

    def is_reached() -> bool:
        targets = (plan.device(1).netns, FLOATING), (lan, LAN_ROUTER.ip)
        return all(first_reply_ms(netns, str(address)) is not None for netns, address in targets)

    floating.move("a1")
    wait_until(is_reached, "the neighbours have entries, which an announcement can update")
    for member in reversed(plan.group.members):
        floating.move(member.name)
        wait_for_neighbour(plan.group.home.netns, FLOATING, member, member.port.host)
        wait_for_neighbour(lan, LAN_ROUTER.ip, member, member.lan_interface)
        assert floating.owners() == [member.name]
        assert is_reached()


def test_members_reach_the_internet(made: Made) -> None:
    for address in topology.PUBLIC:
        assert first_reply_ms(made[0].agents[1].netns, str(address)) is not None


async def test_a_flood_has_spoofed_sources_and_a_capture_has_the_message(made: Made) -> None:
    plan, _ = made
    controls = {agent.name: CONTROL_PREFIX[1] for agent in plan.agents}
    [group] = discovery.take(plan, controls).groups
    key = PrivateKey.parse(plan.paths.gateway_key.read_text())
    message = noise.Handshake(PrivateKey.generate(), key.public, at=1.0).message
    with (
        initiations.recording(group) as recorded,
        socket_in(plan.device(1).netns, socket.AF_INET) as device,
    ):
        device.sendto(message, (str(FLOATING), group.port))
        assert next(recorded) == message
    sources = set()

    def has_two_sources() -> bool:
        sources.add(ip_address(gateway.recvfrom(2048)[1][0]))
        return len([source for source in sources if source in SOURCES]) > 1

    with socket_in(plan.agents[0].netns, socket.AF_INET) as gateway:
        gateway.bind(("", group.port))
        gateway.settimeout(30)
        async with initiations.flood(group, Kind.UNKNOWN_KEY, 100) as report:
            wait_until(has_two_sources, "initiations from two false sources")
    assert report.sent > 1
