"""Limits of packets that wait, and what is rejected; random events never raise."""

import ipaddress
import random
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from support.core_net import ALL, DATA_PORT, EPOCH, SERVER, Host, Net, ip_packet
from wgmap.addresses import Endpoint
from wgmap.wg.device import DeviceState, PeerState
from wgmap_agent.core.sealing import Type
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Interface, Kind, StateChange

FAR = Endpoint(ipaddress.ip_address("192.0.2.77"), DATA_PORT)


def pair(delay: float = 0.02, **values: Any) -> tuple[Net, Host, Host]:
    net = Net(delay)
    one, other = (Host(net, number, settings=Settings(**values)) for number in (1, 2))
    net.run(2)
    return net, one, other


def count(host: Host, name: str) -> int:
    return host.agent.status(host.net.now).counters.get(name, 0)


def test_so_many_packets_wait_for_one_peer_and_for_all() -> None:
    net, one, other = pair(early=10, queued=15)
    for number in range(12):
        one.send(other.eid, number=number)
    for number in range(12):
        one.send(ipaddress.ip_address("10.66.9.9"), number=number)
    assert count(one, "now.queued_packets") == 15
    assert count(one, "queue_dropped") == 9
    net.run(20)
    assert count(one, "now.queued_packets") == 0
    assert one.answered.keys() == set(range(10))


def test_dead_peers_leave_room_for_the_first_packets_to_others() -> None:
    net, one, other = pair(early=300, queued=300)
    dead = Host(net, 3)
    net.run(2)
    dead.up = False
    for number in range(1000, 1300):
        one.send(dead.eid, number=number)
    for number in range(100):
        one.send(other.eid, number=number)
    assert count(one, "now.queued_packets") == 300
    net.run(5)
    assert one.answered.keys() == set(range(100))


def test_what_is_beyond_the_limit_of_a_contact_waits_for_the_tunnel() -> None:
    net, one, other = pair(0.001, early=10)
    other.wireguard = lambda *_: None  # type: ignore[method-assign]
    for number in range(20):
        net.after(number * 0.002, one.send, other.eid, b"\x08", number)
    net.run(0.05)
    assert len(other.got) == 10
    del other.wireguard
    net.run(10)
    assert one.answered.keys() == set(range(20))


def test_an_early_packet_carries_the_addresses_of_its_peer_only() -> None:
    net, one, other = pair()
    one.send(other.eid, number=1)
    net.run(0.05)
    tunnel = one.agent._tunnels.of(other.eid)
    assert tunnel is not None
    somebody = ipaddress.ip_address("10.66.9.9")
    for source, destination in ((somebody, other.eid), (one.eid, somebody)):
        one.agent._flows.add(tunnel, ip_packet(source, destination, b"\x08forged"))
    one.event("timer")
    one.agent._flows.send(net.now, tunnel)
    one.event("timer")
    net.run(0.03)
    assert count(other, "early_rejected") == 2
    assert not [packet for packet in other.got if b"forged" in packet]


def test_what_came_is_delivered_before_it_is_acknowledged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    net, one, other = pair()
    came = list[tuple[Endpoint, bytes]]()
    monkeypatch.setattr(other, "early", lambda *message: came.append(message))
    one.send(other.eid, number=1)
    net.run(0.1)
    other.agent.early(net.now, *came[0])
    replies = other.agent.replies(net.now)
    assert (len(replies.deliver), replies.early) == (1, [])
    other.agent.timer(net.now)
    [(to, message)] = other.agent.replies(net.now).early
    assert (to, message()[0]) == (one.endpoint, Type.ACKNOWLEDGEMENT)


def test_the_secret_of_a_peer_is_forgotten_with_its_tunnel() -> None:
    net, one, other = pair()
    one.send(other.eid, number=1)
    net.run(1)
    [own] = one.agent._flows.secrets._own
    assert own.shared.keys() == {other.secret.public}
    one.event("forget", other.eid)
    assert not own.shared


def test_unknown_early_packets_are_kept_for_a_moment_and_few_of_them() -> None:
    net, one, _ = pair(unknown=5)
    for number in range(9):
        one.early(FAR, b"\xe1" + bytes(11) + bytes((number,)) * 40)
    assert len(one.agent._flows._unknown) == 5
    net.run(2)
    one.event("timer")
    assert not one.agent._flows._unknown


@pytest.mark.parametrize("on", [True, False])
def test_whoever_has_early_packets_off_gets_them_through_the_tunnel(on: bool) -> None:
    net = Net(0.02)
    one, other = Host(net, 1, early=on), Host(net, 2, early=not on)
    net.run(2)
    one.send(other.eid, number=1)
    net.run(2)
    assert len(other.got) == len(one.got) == 1
    assert count(other, "early_rejected") == 0 or on


EVENTS = (
    "packet",
    "datagram",
    "early",
    "on_device_dump",
    "on_kernel_state",
    "failed",
    "addresses",
    "rotate",
    "timer",
    "forget",
    "trace",
    "start over",
    "wait",
    "send",
)


@settings(
    max_examples=60, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
@given(
    events=st.lists(st.tuples(st.sampled_from(EVENTS), st.integers(0, 1 << 32)), max_size=40),
    recorded=st.booleans(),
)
def test_no_event_raises(events: list[tuple[str, int]], recorded: bool) -> None:
    """What comes from outside is rejected by value, whatever it is and whenever it comes."""
    net, one, other = pair()
    heard: list[tuple[str, Any]] = []
    if recorded:  # true messages, some of them damaged or at the wrong time
        event = one.event

        def record(name: str, *values: Any) -> None:
            heard.append((name, values))
            event(name, *values)

        one.event = record  # type: ignore[method-assign]
        one.send(other.eid)
        net.run(1)
        one.event = event  # type: ignore[method-assign]
    for name, seed in events:
        happen(net, one, other, name, random.Random(seed), heard)
    net.run(5)
    one.agent.status(net.now)


def happen(
    net: Net, one: Host, other: Host, name: str, rng: random.Random, heard: list[tuple[str, Any]]
) -> None:
    mine = [values for kind, values in heard if kind == name]
    data = rng.randbytes(rng.randrange(200))
    if mine and name in {"datagram", "early"}:
        message = bytearray(rng.choice(mine)[1])
        if rng.random() < 0.7:
            message[rng.randrange(len(message))] ^= 1 << rng.randrange(8)
        data = bytes(message)
    peer = PeerState(
        rng.choice((one, other)).secret.public,
        rng.choice((FAR, None)),
        rng.choice((other.prefixes, ())),
        0,
        rng.choice((None, EPOCH + net.now)),
        rng.randrange(999),
        rng.randrange(999),
    )
    state = DeviceState("x", rng.choice((None, one.secret.public)), 0, {peer.key: peer})
    values: dict[str, tuple[Any, ...]] = {
        "packet": (rng.choice((data, ip_packet(one.eid, other.eid, data))),),
        "datagram": (rng.choice((SERVER, other.control)), data),
        "early": (rng.choice((FAR, other.endpoint)), data),
        "on_device_dump": (net.now - rng.random(), rng.choice(list(Interface)[1:]), state),
        "on_kernel_state": ({}, ALL),
        "failed": (StateChange(Kind.ROUTE, other.prefixes[0], None, None), "error"),
        "addresses": (rng.choice(((), (FAR.address,), one.addresses())),),
        "rotate": (other.secret if rng.random() < 0.1 else one.secret,),
        **dict.fromkeys(("forget", "trace"), (other.eid,)),
        "timer": (),
    }
    if name == "start over":
        one.start()
    elif name == "wait":
        net.run(rng.choice((0.01, 1, 200)))
    elif name == "send":
        rng.choice((one, other)).send(rng.choice((one, other)).eid)
    else:
        one.event(name, *values[name])
