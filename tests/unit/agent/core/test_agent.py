"""What the table of a tunnel has to hold, at 0, 2, 20 and 80 ms one-way delay."""

import ipaddress
import itertools
import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

import pytest

from support.core_net import ALL, LOG, PING, PONG, SERVER, Host, Net
from support.lanes import slow
from wgmap.addresses import Endpoint
from wgmap.lisp import codec
from wgmap.lisp.messages import MapNotify
from wgmap_agent.core.lookups import CONTACT, DOUBT
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.tunnel import Phase
from wgmap_agent.core.types import Kind

DELAYS = (0.0, 0.02, *slow(0.002, 0.08))
each_delay = pytest.mark.parametrize("delay", DELAYS)
each_order = pytest.mark.parametrize("swap", [False, True])  # who has the lower key


def pair(
    delay: float,
    swap: bool = False,
    early: bool = True,
    late: float = 0.0,
    far: float | None = None,
) -> tuple[Net, Host, Host]:
    net = Net(delay, late=late, far=far)
    one, other = Host(net, 1, early=early), Host(net, 2, early=early)
    net.run(2)
    return (net, other, one) if swap else (net, one, other)


def reply(net: Net, one: Host, other: Host, number: int, wait: float = 12.0) -> float:
    """Return how long the answer to one packet takes."""
    start = net.now
    one.send(other.eid, number=number)
    net.run(wait)
    return one.answered.get(number, 1e9) - start


def stream(
    net: Net,
    one: Host,
    other: Host,
    seconds: float,
    every: float,
    kind: bytes = PING,
    *,
    first: int = 0,
) -> range:
    """Send packets at a steady pace; return their numbers."""
    numbers = range(first, first + int(seconds / every))
    for number in numbers:
        net.after((number - first) * every, one.send, other.eid, kind, number)
    return numbers


def is_up(*hosts: Host) -> bool:
    return all(one.phase(other) is Phase.UP for one in hosts for other in hosts if one is not other)


def quality(host: Host, numbers: Iterable[int], kind: bytes) -> tuple[int, int, int]:
    """Return how many packets were lost, doubled and out of order."""
    expected = set(numbers)
    got = [int.from_bytes(one[21:]) for one in host.got if one[20:21] == kind]
    got = [number for number in got if number in expected]
    swapped = sum(x > y for x, y in itertools.pairwise(got))
    return len(expected - set(got)), len(got) - len(set(got)), swapped


def test_the_route_to_a_lost_session_goes_with_the_replies() -> None:
    """The device can wait, answers can't; and replies are taken a moment after the event."""
    net, one, other = pair(0.0)
    reply(net, one, other, 0)
    assert is_up(one, other)
    one.agent.forget(net.now, other.eid)
    [change] = one.agent.replies(net.now + 1e-6).lost
    assert (change.kind, change.name, change.new) == (Kind.ROUTE, other.prefixes[0], None)


@each_delay
@each_order
def test_the_first_reply_takes_four_delays(delay: float, swap: bool) -> None:
    net, one, other = pair(delay, swap)
    assert reply(net, one, other, 0) <= 4 * delay + 0.001
    assert is_up(one, other)
    assert len(one.got) == len(other.got) == 1
    assert one.resets + other.resets == 0


@each_delay
@each_order
@pytest.mark.parametrize("off", ["off", "blocked"])
def test_without_early_packets_they_wait_for_the_tunnel(delay: float, swap: bool, off: str) -> None:
    net, one, other = pair(delay, swap, early=off == "blocked")
    other.blocked = off == "blocked"
    assert reply(net, one, other, 0) <= 8 * delay + 0.25
    assert len(other.got) == 1


@each_delay
def test_a_virtual_network_without_early_packets(delay: float) -> None:
    net = Net(delay)
    net.server.log.early = False
    one, other = Host(net, 1), Host(net, 2)
    net.run(2)
    nobody = one.heard_from, other.heard_from
    assert reply(net, one, other, 0) <= 8 * delay + 0.25
    assert (one.heard_from, other.heard_from) == nobody, "nothing travelled early"
    one.start()  # it has saved that, and knows the peer
    one.send(other.eid, number=1)
    net.run(2)
    assert (one.heard_from, other.heard_from) == nobody
    assert len(other.got) == 2


@each_order
@pytest.mark.parametrize("early", ["on", "off", "blocked"])
@pytest.mark.parametrize(
    ("server", "far"), [(0.001, 0.05), (0.001, 0.15), (0.02, 0.2), (0.1, 0.001)]
)
def test_the_map_server_is_nearer_than_the_peer_or_farther(
    server: float, far: float, early: str, swap: bool
) -> None:
    net, one, other = pair(server, swap, early != "off", far=far, late=0.03)
    one.blocked = other.blocked = early == "blocked"
    numbers = stream(net, one, other, 1, 0.005)
    net.run(15)
    assert quality(other, numbers, PING)[:2] == quality(one, numbers, PONG)[:2] == (0, 0)
    assert is_up(one, other)


@each_delay
@each_order
@pytest.mark.parametrize("after", [1, 3])
def test_a_peer_restarts_soon_after_the_first_contact(
    delay: float, swap: bool, after: float
) -> None:
    net, one, other = pair(delay, swap)
    reply(net, one, other, 0, after)
    other.reboot(0.3)
    net.run(0.4 + 4 * delay)
    assert reply(net, other, one, 1) <= 4 * delay + 0.001
    assert is_up(one, other)


def test_a_host_that_is_off_is_given_up() -> None:
    net, one, other = pair(0.02)
    other.up = False
    one.send(other.eid, number=1)
    net.run(110)
    asked = net.server.asked
    net.run(100)
    assert one.phase(other) is None
    assert net.server.asked == asked
    other.boot()
    net.run(1)
    assert reply(net, one, other, 2) <= 0.081


@each_delay
def test_both_ask_at_once(delay: float) -> None:
    net, one, other = pair(delay)
    one.send(other.eid, number=1)
    other.send(one.eid, number=2)
    start = net.now
    net.run(3)
    assert max(one.answered[1], other.answered[2]) - start <= 4 * delay + 0.001
    assert is_up(one, other)
    assert one.resets + other.resets == 0


@each_delay
@each_order
def test_a_late_notification(delay: float, swap: bool) -> None:
    net, one, other = pair(delay, swap, late=0.1)
    assert reply(net, one, other, 0) <= 4 * delay + 0.102
    assert is_up(one, other)


@each_order
def test_a_notification_that_is_repeated_much_later_changes_nothing(swap: bool) -> None:
    """A server that was paused, or cut off from one of them, has not seen its acknowledgement."""
    net, one, other = pair(0.0, swap)
    came, event = list[tuple[Any, ...]](), other.event

    def record(name: str, *what: Any) -> None:
        if name == "datagram" and what[1][0] >> 4 == 4:
            came.append(what)
        event(name, *what)

    other.event = record  # type: ignore[method-assign]
    reply(net, one, other, 0, 14)
    [notification] = came
    event("datagram", *notification)
    net.run(1)
    assert is_up(one, other)
    assert one.resets + other.resets == 0


@each_delay
@each_order
def test_an_old_lookup_that_a_stopped_server_announces(delay: float, swap: bool) -> None:
    """The one who asked has a session by then and uses it: it makes no handshake."""
    net, one, other = pair(delay, swap)
    old = one.agent._flows.new_id(net.now, CONTACT)
    assert reply(net, one, other, 10**6) < 1
    numbers = stream(net, one, other, 20, 0.05)
    net.run(2)
    net.server.why = old
    net.server.push(other.control, net.server.log.of(one.control))
    net.server.why = 0
    net.run(2)
    assert is_up(one, other)
    net.run(20)
    assert quality(one, numbers, PONG) == (0, 0, 0)
    assert one.resets + other.resets == 0


@each_delay
@each_order
def test_a_lost_initiation_delays_nobody(delay: float, swap: bool) -> None:
    net, one, other = pair(delay, swap)
    for host in (one, other):
        lose_first_initiation(host)
    numbers = stream(net, one, other, 0.5, 0.01)
    net.run(5)
    assert quality(other, numbers, PING)[:2] == quality(one, numbers, PONG)[:2] == (0, 0)
    assert is_up(one, other)
    assert one.resets + other.resets == 1


def lose_first_initiation(host: Host) -> None:
    lost: list[object] = []

    def receive(message: tuple[object, ...], source: object) -> None:
        if lost or message[0] != "initiation":
            host.wg.receive(message, source)  # type: ignore[arg-type]
        else:
            lost.append(message)

    host.wireguard = receive  # type: ignore[method-assign]


@each_delay
@each_order
def test_the_route_changes_under_a_stream(delay: float, swap: bool) -> None:
    net, one, other = pair(delay, swap)
    numbers = stream(net, one, other, 1, 0.0005 if delay < 0.05 else 0.002)
    net.run(3)
    assert quality(other, numbers, PING)[:2] == quality(one, numbers, PONG)[:2] == (0, 0)


@each_delay
@each_order
def test_a_one_way_stream_is_left_alone(delay: float, swap: bool) -> None:
    net, one, other = pair(delay, swap)
    numbers = stream(net, one, other, 300, 0.1, LOG)
    net.run(302)
    assert quality(other, numbers, LOG) == (0, 0, 0)
    assert one.resets + other.resets == 0


@each_delay
def test_idle_hosts_ask_nothing(delay: float) -> None:
    net, one, other = pair(delay)
    reply(net, one, other, 0, 2)
    reply(net, one, other, 1, 2)  # this one goes through the tunnel
    asked = net.server.asked
    net.run(100)
    assert net.server.asked == asked  # nobody answers a keepalive: it is no unanswered data


@each_delay
@each_order
def test_an_unused_tunnel_comes_back_without_map_server(delay: float, swap: bool) -> None:
    net, one, other = pair(delay, swap)
    reply(net, one, other, 0)
    net.run(200)
    assert one.phase(other) is other.phase(one) is Phase.IDLE
    net.server.dead = True
    assert reply(net, one, other, 1) <= 5
    net.server.dead = False
    net.run(200)
    assert reply(net, one, other, 2) <= 4 * delay + 0.001


@each_delay
@each_order
def test_a_rebooted_peer(delay: float, swap: bool) -> None:
    net, one, other = pair(delay, swap)
    numbers = stream(net, one, other, 30, 0.05)
    net.run(10)
    other.reboot(1.0)
    net.run(25)
    missing = sorted(set(numbers) - one.answered.keys())
    assert len(missing) * 0.05 <= 1 + 4, (len(missing), missing[0], missing[-1])


@each_delay
@each_order
def test_a_rebooted_host_that_sends_first(delay: float, swap: bool) -> None:
    net, one, other = pair(delay, swap)
    reply(net, one, other, 0)
    one.reboot(0.5)
    net.run(1)
    assert reply(net, one, other, 1) <= 4 * delay + 0.001
    assert is_up(one, other)


@each_delay
@each_order
def test_a_double_jump(delay: float, swap: bool) -> None:
    net, one, other = pair(delay, swap)
    numbers = stream(net, one, other, 10, 0.01)
    net.run(5)
    one.move("192.0.2.111")
    other.move("192.0.2.112")
    net.run(8)
    assert len(set(numbers) - one.answered.keys()) <= (8 * delay + 0.03) / 0.01
    assert one.resets + other.resets == 0


@each_delay
@each_order
def test_a_new_key_of_one_host_loses_nothing(delay: float, swap: bool) -> None:
    net, one, other = pair(delay, swap)
    there = stream(net, one, other, 10, 0.005, LOG)
    back = stream(net, other, one, 10, 0.005, LOG, first=10**6)
    net.run(5)
    one.rotate(7)
    net.run(8)
    assert quality(other, there, LOG)[:2] == quality(one, back, LOG)[:2] == (0, 0)
    assert is_up(one, other)
    counters = other.agent.status(net.now).counters
    assert [counters[f"now.peers_subscriptions_{n}"] for n in (0, 1)] == [0, 1], "one peer"


@each_delay
@each_order
def test_what_waits_in_the_device_leaves_before_its_key_changes(delay: float, swap: bool) -> None:
    """With the new key it would wait for a handshake, and a reset of the peer would drop it."""
    net, one, other = pair(delay, swap)
    there = stream(net, one, other, 10, 0.005, LOG)
    net.run(5)
    one.queued_s = 0.03  # a busy machine
    one.rotate(7)
    net.run(8)
    assert quality(other, there, LOG)[:2] == (0, 0)
    assert is_up(one, other)


@each_delay
@each_order
def test_a_new_key_costs_one_round_trip(delay: float, swap: bool) -> None:
    """Also where WireGuard has just renewed the session, which no dump has shown yet."""
    net, one, other = pair(delay, swap)
    began, numbers = net.now, stream(net, one, other, 8, 0.01)
    net.run(6)
    one.wg.initiate(other.secret.public, one.wg.peers[other.secret.public])
    one.rotate(7)
    net.run(8)
    took = [one.answered[number] - began - number * 0.01 for number in numbers[500:]]
    assert max(took) <= 4 * delay + 0.005


@each_order
@pytest.mark.parametrize(("delay", "after"), [(0.0, 0.01), (0.02, 0.05), (0.02, 0.07)])
def test_a_new_key_during_the_first_handshake_loses_nothing(
    delay: float, after: float, swap: bool
) -> None:
    net, one, other = pair(delay, swap)
    numbers = stream(net, one, other, 2, 0.02)
    net.after(after, one.rotate, 7)
    net.run(8)
    assert one.answered.keys() == set(numbers)


@each_order
@pytest.mark.parametrize("dump_s", [0.1, 0.3, 0.6])
def test_a_session_with_the_new_key_is_seen_by_a_late_dump(dump_s: float, swap: bool) -> None:
    """The peer may complete its handshake before the first dump after the switch."""
    net, one, other = pair(0.0, swap)
    numbers = stream(net, other, one, 20, 0.05)
    net.run(3)
    one.dump_s = dump_s
    one.rotate(7)
    net.run(8)
    assert is_up(one, other)
    net.run(12)
    assert other.answered.keys() == set(numbers)


def test_a_new_key_waits_for_an_address_that_can_be_registered() -> None:
    net, one, other = pair(0.02)
    old = one.wg.key
    one.event("addresses", ())
    one.rotate(7)
    net.run(5)
    assert one.wg.key == old
    one.event("addresses", one.addresses())
    net.run(5)
    assert one.wg.key == one.secret.public
    assert reply(net, other, one, 1) < 0.1


def test_a_device_without_peers_gets_its_key_back() -> None:
    net, one, other = pair(0.02)
    one.wg.key = other.secret.public
    net.run(0.9)
    assert one.wg.key == one.secret.public


@each_delay
def test_both_get_new_keys_at_once(delay: float) -> None:
    net, one, other = pair(delay)
    numbers = stream(net, one, other, 10, 0.01)
    net.run(5)
    one.rotate(8)
    other.rotate(7)
    net.run(8)
    assert len(set(numbers) - one.answered.keys()) <= 5 + delay * 200
    assert is_up(one, other)


@each_delay
@pytest.mark.parametrize("dead", [True, False])
def test_a_restarted_agent_loses_nothing(delay: float, dead: bool) -> None:
    net, one, other = pair(delay)
    there = stream(net, one, other, 10, 0.005, LOG)
    back = stream(net, other, one, 10, 0.005, LOG, first=10**6)
    net.run(5)
    net.server.dead = dead
    one.start()
    net.run(8)
    assert quality(other, there, LOG) == quality(one, back, LOG) == (0, 0, 0)
    assert is_up(one, other)
    assert one.resets + other.resets == 0


@each_delay
def test_others_change_the_kernel(delay: float) -> None:
    net, one, other = pair(delay)
    reply(net, one, other, 0)
    one.kernel.clear()
    one.event("on_kernel_state", {}, ALL)
    assert reply(net, one, other, 1, 2) <= 2 * delay + 0.001
    one.wg.peers.clear()
    net.run(4)
    assert reply(net, one, other, 2, 8) <= 5


# ------------------------------------------------------------------------------------- known peers


def idle(net: Net, one: Host, other: Host) -> list[tuple[Endpoint, bytes]]:
    """Let them have a contact, asked for by one, and then 200 s of silence.

    Returns what reaches the other early, from the beginning.
    """
    recorded: list[tuple[Endpoint, bytes]] = []
    early = other.early

    def record(source: Endpoint, data: bytes) -> None:
        recorded.append((source, data))
        early(source, data)

    other.early = record  # type: ignore[method-assign]
    reply(net, one, other, 0)
    net.run(200)
    one.got.clear()
    other.got.clear()
    assert one.phase(other) is other.phase(one) is Phase.IDLE
    return recorded


@each_delay
@each_order
def test_known_peers_need_one_round_trip(delay: float, swap: bool) -> None:
    net, one, other = pair(delay, swap)
    idle(net, one, other)
    # The other one never asked before: its IDs are known from its acknowledgements.
    for number, (first, second) in enumerate([(one, other), (other, one), (one, other)]):
        assert reply(net, first, second, number + 1) <= 2 * delay + 0.001
        assert is_up(one, other)
        net.run(200)
    one.send(other.eid, number=8)
    other.send(one.eid, number=9)
    start = net.now
    net.run(3)
    assert max(one.answered[8], other.answered[9]) - start <= 2 * delay + 0.001
    assert is_up(one, other)
    assert len(one.got) == len(other.got) == 5
    assert one.resets + other.resets == 0


CHANGES: dict[str, tuple[Callable[[Host, Host], None], int]] = {
    "its agent restarted": (lambda _, other: other.start(), 3),
    "it rebooted": (lambda _, other: other.reboot(0.1), 3),
    "our agent restarted": (lambda one, _: one.start(), 2),
    "our key": (lambda one, _: one.rotate(7), 3),
    "its key": (lambda _, other: other.rotate(7), 2),
    "its address": (lambda _, other: other.move("192.0.2.112"), 2),
    "our address": (lambda one, _: one.move("192.0.2.111"), 2),
}


@each_delay
@each_order
@pytest.mark.parametrize("notified", [True, False])
@pytest.mark.parametrize("what", CHANGES)
def test_a_known_peer_has_changed_meanwhile(
    delay: float, swap: bool, notified: bool, what: str
) -> None:
    net, one, other = pair(delay, swap)
    idle(net, one, other)
    if not notified:
        net.server._asked.clear()
    change, delays = CHANGES[what]
    change(one, other)
    net.run(1)
    assert reply(net, one, other, 1) <= (delays if notified else 4) * delay + 0.001
    assert is_up(one, other)
    assert len(other.got) == 1


@each_delay
@each_order
def test_a_notification_opens_the_firewall_of_a_known_peer(delay: float, swap: bool) -> None:
    net, one, other = pair(delay, swap)
    idle(net, one, other)
    other.closed = True
    assert reply(net, one, other, 1) <= 4 * delay + 0.001
    assert len(other.got) == 1


@each_delay
@each_order
@pytest.mark.parametrize("what", ["clock set back", "blocked"])
def test_known_peers_without_early_packets_wait_for_the_tunnel(
    delay: float, swap: bool, what: str
) -> None:
    net, one, other = pair(delay, swap)
    idle(net, one, other)
    if what == "blocked":
        other.blocked = True
    else:
        one.epoch -= 1000
    one.start()
    assert reply(net, one, other, 1) <= 8 * delay + 0.25
    assert is_up(one, other)
    assert len(other.got) == 1


@each_delay
@pytest.mark.parametrize("restart", [False, True])
def test_recorded_packets_are_rejected(delay: float, restart: bool) -> None:
    net, one, other = pair(delay)
    recorded = idle(net, one, other)
    reply(net, one, other, 1)
    net.run(200)

    def replay() -> None:
        other.got.clear()
        seen = list(recorded)
        for source, data in seen:
            other.early(source, data)
            later = int.from_bytes(data[8:16]) + (1 << 40)
            other.early(source, data[:8] + later.to_bytes(8) + data[16:])
        net.run(1)
        assert len(seen) >= 2
        assert not other.got
        assert other.phase(one) is Phase.IDLE

    if restart:
        other.start()
        replay()
        reply(net, other, one, 2)  # it has asked, and was not asked
        net.run(200)
    replay()
    assert reply(net, one, other, 3) <= 2 * delay + 0.001


@each_delay
def test_recorded_packets_are_rejected_though_a_server_names_their_contact(delay: float) -> None:
    net, one, other = pair(delay)
    recorded = idle(net, one, other)
    source, first = recorded[0]
    reply(net, one, other, 1)
    net.run(200)
    other.got.clear()
    net.server.why = int.from_bytes(first[8:16])
    net.server.push(other.control, net.server.log.of(one.control))
    net.server.why = 0
    net.run(2 * delay)
    other.early(source, first)
    net.run(1)
    assert other.phase(one) is not Phase.IDLE, "the notification was taken in"
    assert not other.got


@each_delay
def test_a_withdrawn_peer_is_not_known(delay: float) -> None:
    net, one, other = pair(delay)
    idle(net, one, other)
    net.server.withdraw(one.prefixes[0], revoke=True)
    net.run(1)
    one.send(other.eid, number=1)
    net.run(20)
    assert not other.got
    assert other.phase(one) is None
    other.send(one.eid, number=2)
    net.run(20)
    assert not one.got


def test_a_peer_is_known_once_its_mapping_is_confirmed() -> None:
    """Also where its tunnel was up before that."""
    net, one, other = pair(0.01)
    net.server.log.quorum = False
    reply(net, one, other, 1)
    assert is_up(one, other)
    assert not one.saved.peers
    net.server.log.quorum = True
    net.run(90)
    assert [peer.key for peer in one.saved.peers] == [other.secret.public]


def test_a_peer_is_known_by_its_newest_key_alone() -> None:
    """An older one would take its prefixes, and with them its tunnel, at the next start."""
    net, one, other = pair(0.0)
    reply(net, one, other, 0, 2)
    other.rotate(7)
    net.run(40)
    assert [peer.key for peer in one.saved.peers] == [other.secret.public]
    net.server.dead = True
    one.start()
    net.run(0.6)
    assert is_up(one, other)


@pytest.mark.parametrize("how", ["start", "boot"])
def test_a_prefix_that_moved_while_we_were_away_is_reached(how: str) -> None:
    net = Net(0.0)
    one, other = Host(net, 1), Host(net, 2, prefixes=("10.66.20.1/32",))
    net.run(1)
    reply(net, one, other, 0, 32)
    one.up = False
    net.server._asked.clear()
    third = Host(net, 3, prefixes=("10.66.20.1/32",))
    net.run(1)
    one.up = True
    getattr(one, how)()
    net.run(5)
    one.send(ipaddress.ip_address("10.66.20.1"))
    net.run(1)
    assert len(third.got) == 1


def test_former_keys_of_peers_are_forgotten() -> None:
    net = Net(0.0)
    one, other = Host(net, 1, settings=Settings(max_tunnels=2)), Host(net, 2)
    for number in range(3, 8):
        net.run(1)
        reply(net, one, other, number, 1)
        other.rotate(number)
    assert len(one.agent._flows._newest) <= 2


def test_a_message_in_which_a_peer_doubts_and_loses_its_prefix_breaks_nothing() -> None:
    net = Net(0.0)
    one, other, third = (Host(net, number) for number in (1, 2, 3))
    net.run(1)
    reply(net, one, third, 0, 1)
    [doubts], [owner] = (net.server.log.of(host.control) for host in (other, third))
    # Only an authoritative notification can give a tunnel another prefix.
    doubts = replace(doubts, authoritative=True)
    owner = replace(owner, authoritative=True)
    newer = replace(owner, eid=doubts.eid, version=doubts.version + 1)
    notify = MapNotify(one.agent._flows.new_id(net.now, DOUBT), (doubts, owner, newer))
    one.event("datagram", SERVER, codec.encode(notify))
    assert one.phase(other) is one.phase(third) is Phase.UP


@each_delay
@pytest.mark.parametrize("lost", ["there", "back", "request", "reply", "notification"])
def test_known_peers_and_a_lost_packet(delay: float, lost: str) -> None:
    net, one, other = pair(delay)
    idle(net, one, other)
    net.lose = lost, one
    delays = {"there": 4, "back": 6}.get(lost, 2)
    assert reply(net, one, other, 1) <= delays * delay + 0.03
    assert len(one.got) == len(other.got) == 1
    assert is_up(one, other)


@pytest.mark.parametrize("seed", [*range(10), *slow(*range(10, 60))])
def test_random_runs(seed: int) -> None:
    rng = random.Random(seed)
    losses, lates = [0, 0.01, 0.1, 0.3], [0, 0.1]
    net = Net(rng.choice([0.0, 0.002, 0.02, 0.08]), rng.choice(losses), rng.choice(lates), seed)
    hosts = [Host(net, number, early=rng.random() < 0.8) for number in range(1, 4)]
    net.run(3)
    for step in range(25):
        one, other = rng.sample(hosts, 2)
        match rng.randrange(9):
            case 0:
                one.move(f"192.0.2.{100 + step}")
            case 1:
                one.reboot(rng.random() * 3)
            case 2 if one.up:
                one.rotate(rng.randrange(100, 1000))
            case 3:
                one.kernel.clear()
                one.event("on_kernel_state", {}, ALL)
            case 4:
                one.wg.peers.clear()
            case 5 if one.up:
                one.start()
            case _:
                stream(net, one, other, 1, 0.02, first=1000 * step)
        net.run(rng.choice([0.01, 0.2, 2, 20]))
    net.loss = 0
    net.run(5)
    for number, one in enumerate(hosts):
        for other in (host for host in hosts if host is not one):
            first = 10**6 * (1 + number) + 10**5 * other.number
            numbers = stream(net, one, other, 25, 0.1, first=first)
            net.run(26)
            assert one.answered.keys() >= set(numbers[-10:]), (one.number, other.number)


# ------------------------------------------------------------------------------- several endpoints


def two_links(delay: float, swap: bool, early: bool = True) -> tuple[Net, Host, Host]:
    """Let the other one have a second link."""
    net = Net(delay)
    numbers = (2, 1) if swap else (1, 2)
    one = Host(net, numbers[0], early=early)
    other = Host(net, numbers[1], early=early, second="198.51.100.1")
    net.run(2)
    return net, one, other


@each_delay
@each_order
@pytest.mark.parametrize("early", [True, False])
def test_the_first_endpoint_is_dead(delay: float, swap: bool, early: bool) -> None:
    net, one, other = two_links(delay, swap, early)
    net.dead.add(other.address)
    assert reply(net, one, other, 1) <= (0.4 if early else 5) + 8 * delay
    net.run(5)
    assert is_up(one, other)


@each_delay
@each_order
def test_a_silent_link_is_left_and_taken_again(delay: float, swap: bool) -> None:
    net, one, other = two_links(delay, swap)
    numbers = stream(net, one, other, 120, 0.02)
    net.run(5)
    net.dead.add(other.address)
    net.run(25)
    missing = [number for number in numbers[: 25 * 50] if number not in one.answered]
    assert len(missing) * 0.02 <= 5 + 8 * delay
    net.dead.clear()
    net.run(75)
    [peer] = one.agent.status(net.now).peers
    assert peer.endpoint == str(other.endpoint)
    assert one.resets + other.resets == 0
    assert set(numbers[60 * 50 : 100 * 50]) <= one.answered.keys()
