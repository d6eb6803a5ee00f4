"""What the agent promises of first packets, known peers, one-way flows and new keys.

``tests/unit/agent/core`` asks the same of hosts with one map server that always answers. Here
control tunnels have handshakes too, and there are three servers.
"""

from collections.abc import Callable
from functools import partial

import pytest

from support.agent_sim import loop
from support.agent_sim.host import Host, ip_packet
from support.agent_sim.lab import DELAYS, EXACT, Lab, lab_with
from support.agent_sim.world import Fault
from support.lanes import slow
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Kind

each_delay = pytest.mark.parametrize("delay", DELAYS)
each_order = pytest.mark.parametrize("reverse", [False, True])  # who has the lower key
SILENCE_S = 200.0  # WireGuard has no session after it
EARLY_DROPPED = Fault("early", count=10**9)
IN_THE_KERNEL = frozenset((Kind.LINK, Kind.ADDRESS, Kind.RULE, Kind.ROUTE))


def pair(lab: Lab, reverse: bool) -> tuple[Host, Host]:
    one, other = reversed(lab.hosts) if reverse else lab.hosts
    return one, other


def known(delay: float, reverse: bool) -> tuple[Lab, Host, Host]:
    """Two hosts that had a tunnel, whose session is over."""
    lab = lab_with(delay)
    one, other = pair(lab, reverse)
    one.ping(other.eid)
    lab.world.run(SILENCE_S)
    assert [host.status().peers[0].state for host in (one, other)] == ["idle", "idle"]
    return lab, one, other


def reply(lab: Lab, one: Host, other: Host) -> float:
    """Return how long the next answer takes."""
    one.app.sent.clear()
    one.app.answered.clear()
    one.ping(other.eid, f"{lab.world.now}".encode())
    return lab.first_answer(one)


def stream(lab: Lab, one: Host, other: Host, every: float, seconds: float) -> list[bytes]:
    """Send packets that nobody answers, at a steady pace; return their content."""
    packets = [f"{one.name} {number}".encode() for number in range(int(seconds / every))]
    for number, body in enumerate(packets):
        send = partial(one.send, ip_packet(one.eid, other.eid, b"\x01" + body))
        lab.world.after(number * every, send)
    return packets


def check_once(host: Host, packets: list[bytes]) -> None:
    """Check that nothing was lost or doubled."""
    counts = [host.app.asked[one] for one in packets]
    assert counts == [1] * len(packets), (counts.count(0), "lost of", len(packets))


@each_delay
@each_order
@pytest.mark.parametrize("early", ["on", "off", "dropped"])
def test_the_route_changes_under_a_stream(delay: float, reverse: bool, early: str) -> None:
    lab = lab_with(delay, settings=Settings(early_packets=early != "off"))
    lab.world.faults += [EARLY_DROPPED] * (early == "dropped")
    one, other = pair(lab, reverse)
    there, back = stream(lab, one, other, 0.01, 3), stream(lab, other, one, 0.01, 3)
    one.ping(other.eid)
    most = lab.contact_s + (EXACT if early == "on" else 4 * delay + 0.25)
    assert lab.first_answer(one) <= most, lab.story()
    lab.world.run(5)
    check_once(other, there)
    check_once(one, back)
    lab.check_quiet()


def test_a_handshake_in_progress_is_not_reset_when_the_peer_turns_out_to_be_near() -> None:
    """The side with the higher key was notified in time, and has waited for long already."""
    lab = lab_with(0.0, (Fault("ctl.data.reply", drop=False, late=0.125, count=1000),))
    lab.world.jitter = 0.005
    one, other = lab.hosts
    one.ping_every(0.03, other.eid, 20)
    lab.world.run(5)
    assert one.app.answered.keys() == one.app.sent.keys(), lab.story()
    assert other.counted("handshake_resets_data") == 0


@pytest.mark.slow
@each_delay
@each_order
def test_one_way_flow_of_300_s_is_left_alone(delay: float, reverse: bool) -> None:
    lab = lab_with(delay)
    one, other = pair(lab, reverse)
    packets = stream(lab, one, other, 0.1, 300)
    lab.world.run(305)
    check_once(other, packets)
    assert one.counted("handshake_resets_data") == other.counted("handshake_resets_data") == 0


@each_delay
def test_idle_hosts_ask_nothing(delay: float) -> None:
    """A keepalive is no data: nobody answers one."""
    lab = lab_with(delay)
    one, other = lab.hosts
    one.ping(other.eid)
    lab.world.run(10)
    reply(lab, one, other)
    asked = [host.counted("lookup_sent") for host in lab.hosts]
    lab.world.run(150)
    assert [host.counted("lookup_sent") for host in lab.hosts] == asked, lab.story()


@each_delay
@each_order
def test_a_known_peer_takes_one_round_trip(delay: float, reverse: bool) -> None:
    lab, one, other = known(delay, reverse)
    for first, second in ((one, other), (other, one)):
        assert reply(lab, first, second) <= 2 * delay + EXACT, lab.story()
        lab.world.run(SILENCE_S)
    assert set(one.app.asked.values()) == set(other.app.asked.values()) == {1}


CHANGES: dict[str, tuple[Callable[[Host, Host], None], int]] = {
    "its agent restarted": (lambda _, other: other.restart(), 3),
    "it rebooted": (lambda _, other: other.reboot(), 3),
    "our agent restarted": (lambda one, _: one.restart(), 2),
    "it moved": (lambda _, other: other.move("192.0.2.92"), 2),
    "we moved": (lambda one, _: one.move("192.0.2.91"), 2),
    "it has a new key": (lambda _, other: other.rotate(107), 2),
    "we have a new key": (lambda one, _: one.rotate(107), 3),
}


@pytest.mark.slow
@each_delay
@each_order
@pytest.mark.parametrize("what", CHANGES)
def test_a_known_peer_has_changed_meanwhile(delay: float, reverse: bool, what: str) -> None:
    lab, one, other = known(delay, reverse)
    change, delays = CHANGES[what]
    change(one, other)
    lab.world.run(2)
    other.app.asked.clear()
    assert reply(lab, one, other) <= delays * delay + EXACT, lab.story()
    lab.world.run(5)
    assert list(other.app.asked.values()) == [1]


@each_delay
@each_order
def test_a_known_peer_without_early_packets_waits_for_the_tunnel(
    delay: float, reverse: bool
) -> None:
    lab, one, other = known(delay, reverse)
    lab.world.faults.append(EARLY_DROPPED)
    assert reply(lab, one, other) <= 8 * delay + 0.25, lab.story()


@each_delay
@each_order
def test_a_new_key_loses_nothing(delay: float, reverse: bool) -> None:
    lab = lab_with(delay)
    one, other = pair(lab, reverse)
    there, back = stream(lab, one, other, 0.01, 10), stream(lab, other, one, 0.01, 10)
    lab.world.run(5)
    one.rotate(107)
    lab.world.run(8)
    check_once(other, there)
    check_once(one, back)
    assert one.data.key == one.data_key
    assert other.data.peers.keys() == {one.data_key}
    lab.check_quiet()


@each_delay
@each_order
def test_a_peer_that_has_not_learnt_of_the_new_key_gets_everything(
    delay: float, reverse: bool
) -> None:
    """No server tells it for some seconds: what goes again is sealed with the old key too."""
    lab = lab_with(delay)
    one, other = pair(lab, reverse)
    one.ping_every(0.05, other.eid, 200)
    lab.world.run(5)
    lab.world.faults.append(Fault("ctl.data.push", destination=other.name, count=10**9))
    one.rotate(107)
    lab.world.run(4)
    waited = [body for body, at in one.app.sent.items() if at < lab.world.now - 1]
    assert one.app.answered.keys() >= set(waited), lab.story()
    lab.world.faults.clear()
    lab.world.run(8)
    assert one.app.answered.keys() == one.app.sent.keys(), lab.story()
    lab.check_quiet()


@each_order
@pytest.mark.parametrize("dropped", ["ctl.data.notify", "ctl.data"])
def test_a_peer_that_hears_of_the_new_key_first_gets_everything(
    dropped: str, reverse: bool
) -> None:
    """The key is committed, and an election delays the acknowledgement."""
    lab = lab_with(0.002)
    one, other = pair(lab, reverse)
    one.ping_every(0.05, other.eid, 200)
    lab.world.run(3)
    lab.world.faults.append(Fault(dropped, destination=one.name, count=10**9))
    one.rotate(107)
    lab.world.run(2)
    lab.world.faults.clear()
    lab.world.run(8)
    assert one.app.answered.keys() == one.app.sent.keys(), lab.story()
    assert other.data.peers.keys() == {one.data_key}


@each_delay
def test_two_new_keys_at_once_lose_only_what_is_in_transit(delay: float) -> None:
    """Each side drops the old session, in which the other one has just sent."""
    lab = lab_with(delay)
    one, other = lab.hosts
    packets = stream(lab, one, other, 0.01, 10)
    lab.world.run(5)
    one.rotate(107)
    other.rotate(108)
    lab.world.run(8)
    lost = sum(not other.app.asked[packet] for packet in packets)
    assert lost <= delay / 0.01 + EXACT
    assert (one.data.key, other.data.key) == (one.data_key, other.data_key)
    lab.check_quiet()


@each_order
@pytest.mark.parametrize("after_ms", range(50, 100, 10))
def test_a_new_key_during_the_handshake_for_the_peers_new_key(after_ms: int, reverse: bool) -> None:
    """That handshake may complete just before the second key switch ends its session."""
    lab = lab_with(0.0)
    one, other = lab.hosts
    first, second = (108, 107) if reverse else (107, 108)
    there, back = stream(lab, one, other, 0.01, 2), stream(lab, other, one, 0.01, 2)
    lab.world.run(1.5)
    one.rotate(first)
    lab.world.run(after_ms / 1000)
    other.rotate(second)
    lab.world.run(1)
    check_once(other, there)
    check_once(one, back)


@pytest.mark.parametrize("after", [0.0, 0.03, *slow(0.06, 0.1)])
def test_an_agent_restarts_in_the_middle_of_a_key_switch(after: float) -> None:
    """The new key is on disk, and the device may still have the old one."""
    lab = lab_with(0.02)
    one, other = lab.hosts
    one.ping_every(0.05, other.eid, 200)
    lab.world.run(5)
    one.rotate(107)
    lab.world.run(after)
    one.restart()
    lab.world.run(5)
    assert one.data.key == one.data_key
    assert reply(lab, one, other) <= 0.1, lab.story()


@pytest.mark.parametrize("down_ms", range(560, 610, 10))
def test_a_peer_that_comes_back_as_the_wait_for_it_ends_loses_nothing(
    down_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its initiation would arrive between a dump, which is slow here, and the reset after it."""
    monkeypatch.setattr(loop, "READ_S", 0.012)
    lab = lab_with(0.02)
    one, other = lab.hosts
    one.ping(other.eid)
    lab.world.run(0.4)
    old, lowest = one.secret, 0
    one.rotate(lowest)
    lab.world.run(0.01)  # the other host will hear of the key, and wait for a handshake with it
    one.stop()
    lab.world.run(down_ms / 1000)
    one.secret, one.secret_at = old, 0.0  # a real agent starts with the key of its device
    one.start()
    one.rotate(lowest)
    assert lab.world.run(1, lambda: one.data.key == one.data_key)
    packets = stream(lab, one, other, 0.01, 0.5)
    lab.world.run(2)
    check_once(other, packets)


def test_a_reset_that_destroys_a_complete_handshake_loses_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The higher key's initiation arrives between a dump, slow here, and the lower key's reset."""
    monkeypatch.setattr(loop, "READ_S", 0.012)
    watchful = Settings(poll_s=0.02)  # the higher key sees its session before that is replaced
    destroyed = 0
    for late_ms in range(120, 240, 10):
        late = Fault("data.init", first=2, drop=False, late=late_ms / 1000)
        lab = lab_with(0.02, (late, Fault("data.init", count=2)), servers=1, settings=watchful)
        one, other = lab.hosts
        there, back = stream(lab, one, other, 0.01, 1), stream(lab, other, one, 0.01, 1)
        lab.world.run(1.5)
        check_once(other, there)
        check_once(one, back)
        destroyed += any("unknown session" in line for line in lab.world.log)
    assert destroyed, "no initiation came at that moment"


def test_others_change_the_kernel_and_the_device() -> None:
    """What was removed is a difference, and comes back."""
    lab = lab_with(0.02)
    one, other = lab.hosts
    one.ping(other.eid)
    lab.world.run(2)
    one.kernel.clear()
    one.event("on_kernel_state", {}, IN_THE_KERNEL)
    assert reply(lab, one, other) <= 0.04 + EXACT, lab.story()
    one.check = lambda _: None  # the device differs from what the agent believes
    one.data.peers.clear()
    lab.world.run(1.1)
    assert reply(lab, one, other) <= 1, lab.story()
