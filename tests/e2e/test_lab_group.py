"""The networks of a lab's group, without daemons; the tests of gateways use the rest."""

import socket
import time
from collections.abc import Iterator
from ipaddress import ip_address

import pytest

from support.lab import bare_underlay
from support.waiting import wait_until
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.lab import discovery, gateways, topology
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.netem import Quality
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.topology import CONTROL_PREFIX, FLOATING, LAN_ROUTER, GroupOptions, Topology
from wgmap_chaos.lab.underlay import Underlay, plug_in
from wgmap_chaos.workloads import initiations, noise
from wgmap_chaos.workloads.initiations import SOURCES, Kind

pytestmark = pytest.mark.netns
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


@pytest.mark.parametrize("delay_ms", [20, 0])
def test_neighbours_follow_the_address_at_once(made: Made, delay_ms: float) -> None:
    """Without the announcement they would go on sending to the old member."""
    plan, underlay = made
    assert plan.group is not None
    assert plan.group.lan_netns is not None
    floating = gateways.FloatingAddress(plan.group)
    underlay.set(Quality(delay_ms))
    for name in ("a2", "a1"):
        floating.move(name)
        time.sleep(0.2)  # The announcement is in transit.
        assert floating.owners() == [name]
        assert first_reply_ms(plan.device(1).netns, str(FLOATING)) is not None
        assert first_reply_ms(plan.group.lan_netns, str(LAN_ROUTER.ip)) is not None


def test_members_reach_the_internet(made: Made) -> None:
    for address in topology.PUBLIC:
        assert first_reply_ms(made[0].agents[1].netns, str(address)) is not None


async def test_a_flood_has_false_sources_and_a_recording_has_the_message(made: Made) -> None:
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
