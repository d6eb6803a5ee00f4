"""A whole agent's behaviour for a pair of hosts, in the simulator, at several delays.

The other files here have the scenarios about faults of the network and of several map servers.
"""

import itertools
import random
from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address

import pytest

from support.builders.state_machine import set_tenant
from support.lanes import drill
from support.sim.agents.application import Delivery
from support.sim.agents.host import Host
from support.sim.agents.lab import COSTLY_DELAYS, DELAYS, ROUNDING_S, Lab, start_lab
from support.sim.agents.network import ALWAYS, Captured, Fault
from wgmap.lisp import codec
from wgmap.lisp.messages import BEGINS, NOTIFIES, MapNotify
from wgmap_agent.core.data.early_crypto import PROBE_NUMBER, MessageType, read_header
from wgmap_agent.core.data.tunnel import HANDSHAKE_RTTS
from wgmap_agent.core.settings import Settings

pytestmark = pytest.mark.pairwise

each_delay = pytest.mark.parametrize("delay", DELAYS)
each_costly_delay = pytest.mark.parametrize("delay", COSTLY_DELAYS)
each_order = pytest.mark.parametrize("reverse", [False, True])  # True: Alice has the higher key
RELAY_S = 2.0  # for a search that ends at the relay, and the key exchange there
SETTLE_S = 12.0  # longer than a contact is remembered, and than any retry of its handshake
SESSION_OVER_S = 200.0  # After this much silence WireGuard has no session.


def start_pair(
    delay: float, reverse: bool = False, early: bool = True, servers: int = 1
) -> tuple[Lab, Host, Host]:
    """Return a lab with two registered hosts that have had no contact."""
    lab = start_lab(delay, servers=servers, settings=Settings(early_packets=early))
    alice, bob = reversed(lab.hosts) if reverse else lab.hosts
    return lab, alice, bob


def ping(lab: Lab, sender: Host, receiver: Host, then_wait_s: float = SETTLE_S) -> float:
    """Return the round-trip time of one ping, after letting the tunnel settle."""
    round_trip_s = lab.time_ping(sender, receiver)
    lab.run(then_wait_s)
    return round_trip_s


def block_early_packets(lab: Lab) -> None:
    lab.network.faults.append(Fault("early", count=ALWAYS))


def delay_notifications(lab: Lab, max_s: float) -> None:
    """Delay every notification by a random time."""
    lab.network.faults.append(Fault("ctl.data.push", jitter_s=max_s, count=ALWAYS))


def assert_echoed_exactly_once(sender: Host, receiver: Host, pings: list[int]) -> None:
    assert receiver.app.delivery(pings).is_exactly_once
    assert sender.app.delivery(pings).is_exactly_once


def early_messages(sent: list[Captured], sender: Host | None = None) -> list[bytes]:
    return [
        datagram.content
        for _, machine, datagram in sent
        if datagram.kind.startswith("early") and sender in (None, machine)
    ]


# First contact


def test_a_lost_session_is_removed_from_the_up_set_before_packets_are_delivered() -> None:
    """Answers to delivered packets would go to WireGuard, so it cannot wait for the effects."""
    lab, alice, bob = start_pair(0.0)
    ping(lab, alice, bob)
    assert alice.kernel.up_prefixes == {bob.prefixes[0]}
    alice.agent.forget(lab.now, bob.eid)
    [change] = alice.agent.take_replies(lab.now + 1e-6).lost  # The host takes them a moment later.
    alice.kernel.apply(change)
    assert not alice.kernel.up_prefixes


@each_delay
@each_order
@pytest.mark.parametrize("early", ["off", "blocked"])
def test_without_early_packets_the_first_packet_waits_for_the_tunnel(
    delay: float, reverse: bool, early: str
) -> None:
    lab, alice, bob = start_pair(delay, reverse, early=early != "off")
    if early == "blocked":
        block_early_packets(lab)
    assert ping(lab, alice, bob) <= 8 * delay + (RELAY_S if early == "blocked" else 0.25)
    assert len(bob.app.received) == 1


@each_delay
def test_a_tenant_without_early_packets_sends_only_probes_outside_the_tunnel(delay: float) -> None:
    lab = Lab(delay=delay, servers=1)
    lab.apply(set_tenant(0, early_packets=False))
    lab.start()
    alice, bob = lab.hosts
    sent = lab.network.capture()
    assert ping(lab, alice, bob) <= 8 * delay + 0.25
    alice.start()  # The agent has saved the setting, and knows the peer.
    ping(lab, alice, bob, 2)
    headers = filter(None, map(read_header, early_messages(sent)))
    assert {header.number for header in headers if header.type == MessageType.PACKET} == {
        PROBE_NUMBER
    }
    assert len(bob.app.received) == 2


@pytest.mark.slow
@each_order
@pytest.mark.parametrize("early", ["on", "off", "blocked"])
@pytest.mark.parametrize(
    ("server_delay", "peer_delay"), [(0.001, 0.15), (0.1, 0.001), (0.001, 0.05), (0.02, 0.2)]
)
def test_the_first_ping_is_answered_when_the_server_is_much_nearer_or_farther_than_the_peer(
    server_delay: float, peer_delay: float, early: str, reverse: bool
) -> None:
    lab, alice, bob = start_pair(server_delay, reverse, early=early != "off")
    lab.network.set_delay(alice, bob, peer_delay)
    delay_notifications(lab, 0.03)
    if early == "blocked":
        block_early_packets(lab)
    pings = alice.app.ping_every(0.005, bob.eid, 200)
    lab.run(15)
    if early == "blocked" and 2 * peer_delay >= lab.settings.first_retry_s:
        # The search reaches the relay, and its one packet may also go through the tunnel.
        delivery = alice.app.delivery(pings)
        assert delivery.lost == 0
        assert delivery.duplicated <= 1
    else:
        assert_echoed_exactly_once(alice, bob, pings)
    assert lab.is_up()


@each_delay
@each_order
@pytest.mark.parametrize("after_s", [1, 3])
def test_a_peer_that_reboots_soon_after_the_first_contact_reconnects_in_four_round_trips(
    delay: float, reverse: bool, after_s: float
) -> None:
    lab, alice, bob = start_pair(delay, reverse)
    ping(lab, alice, bob, after_s)
    bob.reboot(down_s=0.3)
    lab.run(0.4 + 4 * delay)
    assert ping(lab, bob, alice) <= 8 * delay + ROUNDING_S
    assert lab.is_up()


def test_a_host_that_is_switched_off_is_given_up() -> None:
    lab, alice, bob = start_pair(0.02)
    bob.power_off()
    alice.app.ping(bob.eid)
    lab.run(110)
    lookups = alice.counter("lookup_sent")
    lab.run(100)
    assert alice.tunnel_state(bob) is None
    assert alice.counter("lookup_sent") == lookups
    bob.power_on()
    lab.run(1)
    assert lab.time_ping(alice, bob) <= lab.first_contact_s + ROUNDING_S


@each_delay
def test_simultaneous_first_packets_are_answered_in_three_round_trips_without_a_reset(
    delay: float,
) -> None:
    lab, alice, bob = start_pair(delay)
    first = alice.app.ping(bob.eid)
    assert ping(lab, bob, alice, 3) <= 6 * delay + ROUNDING_S
    assert lab.time_answer(alice, [first]) <= 6 * delay + ROUNDING_S
    assert lab.is_up()
    assert lab.resets() == 0


@each_delay
@each_order
def test_a_late_notification_adds_only_its_own_delay(delay: float, reverse: bool) -> None:
    lab, alice, bob = start_pair(delay, reverse)
    delay_notifications(lab, 0.1)
    assert ping(lab, alice, bob) <= lab.first_contact_s + 0.1
    assert lab.is_up()


@each_order
def test_a_notification_that_is_repeated_much_later_changes_nothing(reverse: bool) -> None:
    """A server that was paused or cut off has not seen the acknowledgement."""
    lab, alice, bob = start_pair(0.0, reverse)
    sent = lab.network.capture()
    ping(lab, alice, bob, 14)
    pushes = [datagram for _, _, datagram in sent if datagram.kind == "ctl.data.push"]
    assert len(pushes) == 1, "an acknowledged notification is not repeated"
    lab.servers[0].send_lisp(bob.control_address, "push", pushes[0].content.payload.content)
    lab.run(1)
    assert lab.is_up()
    assert lab.resets() == 0


@each_delay
@each_order
def test_a_paused_servers_late_notification_of_an_old_lookup_causes_no_loss_or_reset(
    delay: float, reverse: bool
) -> None:
    """By then the sender of the lookup uses a session, and will make no handshake."""
    lab, alice, bob = start_pair(delay, reverse)
    old_nonce = lab.lookup_nonce(NOTIFIES | BEGINS)
    lab.run(0.01)
    assert ping(lab, alice, bob) < 1
    pings = alice.app.ping_every(0.05, bob.eid, 400)
    lab.run(2)
    lab.servers[0].notify(bob, lab.records_of(alice), old_nonce)
    lab.run(2)
    assert lab.is_up()
    lab.run(20)
    assert alice.app.delivery(pings) == Delivery()
    assert lab.resets() == 0


@each_delay
@each_order
def test_a_lost_initiation_loses_no_packet(delay: float, reverse: bool) -> None:
    lab, alice, bob = start_pair(delay, reverse)
    for host in lab.hosts:
        lab.network.faults.append(Fault("data.init", destination=host.name))
    pings = alice.app.ping_every(0.01, bob.eid, 50)
    lab.run(5)
    assert_echoed_exactly_once(alice, bob, pings)
    assert lab.is_up()
    assert [host.counter("handshake_resets_data") for host in lab.hosts] == [1, 1]
    assert not any(host.counter("handshake_resets_alone") for host in lab.hosts)


@pytest.mark.slow
@each_delay
@each_order
def test_the_tunnel_comes_up_under_a_fast_stream(delay: float, reverse: bool) -> None:
    lab, alice, bob = start_pair(delay, reverse)
    per_second = 2000 if delay < 0.05 else 500
    pings = alice.app.ping_every(1 / per_second, bob.eid, per_second)
    lab.run(3)
    assert_echoed_exactly_once(alice, bob, pings)


# Established tunnels


@pytest.mark.slow
@each_costly_delay
@each_order
def test_a_one_way_stream_is_not_mistaken_for_a_lost_session(delay: float, reverse: bool) -> None:
    lab, alice, bob = start_pair(delay, reverse)
    packets = alice.app.send_every(0.1, bob.eid, 3000)
    lab.run(302)
    assert bob.app.delivery(packets) == Delivery()
    assert lab.resets() == 0


@each_delay
def test_idle_hosts_send_no_lookups(delay: float) -> None:
    """A keepalive gets no answer, so it must not count as unanswered data."""
    lab, alice, bob = start_pair(delay, servers=3)
    ping(lab, alice, bob, 10)
    lab.time_ping(alice, bob)  # This one goes through the tunnel.
    lookups = [host.counter("lookup_sent") for host in lab.hosts]
    lab.run(150)
    assert [host.counter("lookup_sent") for host in lab.hosts] == lookups, lab.trace()


@pytest.mark.slow
@each_delay
@each_order
def test_an_idle_tunnel_comes_back_without_a_map_server(delay: float, reverse: bool) -> None:
    lab, alice, bob = start_known_peers(delay, reverse)
    lab.kill_servers()
    assert ping(lab, alice, bob) <= 5
    lab.revive_servers()
    lab.run(SESSION_OVER_S)
    assert lab.time_ping(alice, bob) <= 4 * delay + ROUNDING_S


@each_delay
@each_order
def test_a_stream_resumes_within_seconds_after_the_peer_reboots(
    delay: float, reverse: bool
) -> None:
    lab, alice, bob = start_pair(delay, reverse)
    alice.app.ping_every(0.05, bob.eid, 600)
    lab.run(10)
    bob.reboot(down_s=1.0)
    lab.run(25)
    assert len(alice.app.unanswered) * 0.05 <= 1 + 4


@each_delay
@each_order
def test_a_rebooted_host_that_sends_first_is_answered_in_four_round_trips(
    delay: float, reverse: bool
) -> None:
    lab, alice, bob = start_pair(delay, reverse)
    ping(lab, alice, bob)
    alice.reboot(down_s=0.5)
    lab.run(1)
    assert ping(lab, alice, bob) <= 8 * delay + ROUNDING_S
    assert lab.is_up()


@each_order
def test_no_reply_enters_a_lost_session_if_a_probe_is_answered_first(reverse: bool) -> None:
    """The notified peer probes through the NAT before the rebooted host has its Map-Reply."""
    lab = Lab(delay=0.002, agents=0, servers=1)
    hosts = lab.add_host(1, nat="keep"), lab.add_host(2)
    lab.start()
    alice, bob = reversed(hosts) if reverse else hosts
    lab.network.set_delay(alice, lab.servers[0], 0.03)
    alice.app.ping(bob.eid)
    lab.run(1.5)
    alice.reboot()
    lab.run(1)
    pings = alice.app.ping_every(0.01, bob.eid, 10)
    lab.run(1)
    assert alice.app.delivery(pings).lost == 0


@each_delay
@each_order
def test_both_hosts_move_and_keep_their_session(delay: float, reverse: bool) -> None:
    lab, alice, bob = start_pair(delay, reverse)
    alice.app.ping_every(0.01, bob.eid, 1000)
    lab.run(5)
    alice.move("192.0.2.111")
    bob.move("192.0.2.112")
    lab.run(8)
    assert len(alice.app.unanswered) * 0.01 <= 8 * delay + 0.03
    assert lab.resets() == 0


@each_delay
@pytest.mark.parametrize("is_server_dead", [True, False])
def test_a_restart_of_the_agent_loses_nothing(delay: float, is_server_dead: bool) -> None:
    lab, alice, bob = start_pair(delay)
    to_bob = alice.app.send_every(0.005, bob.eid, 2000)
    to_alice = bob.app.send_every(0.005, alice.eid, 2000)
    lab.run(5)
    if is_server_dead:
        lab.kill_servers()
    alice.start()
    lab.run(8)
    assert bob.app.delivery(to_bob) == alice.app.delivery(to_alice) == Delivery()
    assert lab.is_up()
    assert lab.resets() == 0


# New keys


@each_delay
@each_order
def test_packets_queued_at_the_interface_are_sent_before_its_key_changes(
    delay: float, reverse: bool
) -> None:
    """With the new key they would be staged, and a reset of the peer would drop them."""
    lab, alice, bob = start_pair(delay, reverse)
    packets = alice.app.send_every(0.005, bob.eid, 2000)
    lab.run(5)
    alice.interface_queue_s = 0.03  # as on a busy machine
    alice.rotate(7)
    lab.run(8)
    assert bob.app.delivery(packets).is_exactly_once
    assert lab.is_up()


@each_delay
@each_order
def test_a_new_key_delays_packets_by_one_round_trip(delay: float, reverse: bool) -> None:
    """That holds even if WireGuard has just renewed the session, and no dump has shown it yet."""
    lab, alice, bob = start_pair(delay, reverse)
    pings = alice.app.ping_every(0.01, bob.eid, 800)
    lab.run(6)
    alice.data.initiate(alice.data.peers[bob.data_key])
    alice.rotate(7)
    lab.run(8)
    round_trips = [alice.app.answered[number] - alice.app.pings[number] for number in pings[500:]]
    assert max(round_trips) <= 4 * delay + 0.005
    assert lab.is_up()
    subscriptions = [bob.counter(f"now.peers_subscriptions_{count}") for count in (0, 1)]
    assert subscriptions == [0, 1], "the subscription to the old key has ended"


@each_order
@pytest.mark.parametrize(("delay", "after_s"), [(0.0, 0.01), (0.02, 0.05), (0.02, 0.07)])
def test_a_new_key_during_the_first_handshake_loses_nothing(
    delay: float, after_s: float, reverse: bool
) -> None:
    lab, alice, bob = start_pair(delay, reverse)
    alice.app.ping_every(0.02, bob.eid, 100)
    lab.after(after_s, alice.rotate, 7)
    lab.run(8)
    assert not alice.app.unanswered


@each_order
@pytest.mark.parametrize("dump_wait_s", [0.1, 0.3, 0.6])
def test_a_late_dump_still_shows_the_session_with_the_new_key(
    dump_wait_s: float, reverse: bool
) -> None:
    """The peer may complete its handshake before the first dump after the change of the key."""
    lab, alice, bob = start_pair(0.0, reverse)
    bob.app.ping_every(0.05, alice.eid, 400)
    lab.run(3)
    alice.dump_wait_s = dump_wait_s
    alice.rotate(7)
    lab.run(8)
    assert lab.is_up()
    lab.run(12)
    assert not bob.app.unanswered


def test_a_new_key_waits_for_an_address_that_can_be_registered() -> None:
    lab, alice, bob = start_pair(0.02)
    old_key = alice.data_key
    alice.call(alice.agent.on_addresses, ())
    alice.rotate(7)
    lab.run(5)
    assert alice.data.key == old_key
    alice.call(alice.agent.on_addresses, alice.addresses)
    lab.run(5)
    assert alice.data.key == alice.data_key
    assert lab.time_ping(bob, alice) < 0.1


def test_an_interface_without_peers_gets_its_key_restored() -> None:
    lab, alice, bob = start_pair(0.02)
    alice.data.set_key(bob.data_key)
    lab.run(0.9)
    assert alice.data.key == alice.data_key


@pytest.mark.parametrize(("has_contact", "limit_s"), [(False, 5.1), (True, 0.2)])
def test_a_contact_hastens_the_repair_of_a_long_unused_interface(
    has_contact: bool, limit_s: float
) -> None:
    lab, alice, bob = start_pair(0.02)
    lab.run(30)
    alice.data.set_key(bob.data_key)
    if has_contact:
        bob.app.ping(alice.eid)
    lab.run(limit_s)
    assert alice.data.key == alice.data_key


# Known peers: hosts that have had a tunnel, and whose session has ended


def let_session_end(lab: Lab, alice: Host, bob: Host) -> None:
    """Have Alice contact Bob, wait until their session is over, and forget the packets."""
    alice.app.ping(bob.eid)
    lab.run(SESSION_OVER_S)
    assert alice.tunnel_state(bob) == bob.tunnel_state(alice) == "idle"
    alice.app.received.clear()
    bob.app.received.clear()


def start_known_peers(
    delay: float, reverse: bool = False, servers: int = 1
) -> tuple[Lab, Host, Host]:
    lab, alice, bob = start_pair(delay, reverse, servers=servers)
    let_session_end(lab, alice, bob)
    return lab, alice, bob


@pytest.mark.slow
@each_costly_delay
@each_order
def test_known_peers_need_one_round_trip(delay: float, reverse: bool) -> None:
    lab, alice, bob = start_known_peers(delay, reverse, servers=3)
    # Bob has never started a contact. Alice knows his contact IDs from his acknowledgements.
    for sender, receiver in [(alice, bob), (bob, alice), (alice, bob)]:
        assert ping(lab, sender, receiver) <= 2 * delay + ROUNDING_S
        assert lab.is_up()
        lab.run(SESSION_OVER_S)
    crossing = alice.app.ping(bob.eid)
    assert ping(lab, bob, alice, 3) <= 2 * delay + ROUNDING_S
    assert lab.time_answer(alice, [crossing]) <= 2 * delay + ROUNDING_S
    assert lab.is_up()
    assert len(alice.app.received) == len(bob.app.received) == 5
    assert lab.resets() == 0


# Each change, with the one-way trips that the next ping takes if the servers report the change.
CHANGES: dict[str, tuple[Callable[[Host, Host], None], int]] = {
    "its agent restarted": (lambda _, bob: bob.start(), 6),
    "it rebooted": (lambda _, bob: bob.reboot(down_s=0.1), 6),
    "our agent restarted": (lambda alice, _: alice.start(), 6),
    "our key": (lambda alice, _: alice.rotate(7), 3),
    "its key": (lambda _, bob: bob.rotate(7), 2),
    "its address": (lambda _, bob: bob.move("192.0.2.112"), 2),
    "our address": (lambda alice, _: alice.move("192.0.2.111"), 2),
}


@pytest.mark.slow
@each_costly_delay
@each_order
@pytest.mark.parametrize("is_notified", [True, False])
@pytest.mark.parametrize("change", CHANGES)
def test_a_cached_peer_that_changed_while_idle_is_still_reached(
    delay: float, reverse: bool, is_notified: bool, change: str
) -> None:
    lab, alice, bob = start_known_peers(delay, reverse)
    apply_change, one_way_trips = CHANGES[change]
    if not is_notified:
        lab.servers[0].lose_subscriptions()
        one_way_trips = max(one_way_trips, 4)
    apply_change(alice, bob)
    lab.run(1)
    assert ping(lab, alice, bob) <= one_way_trips * delay + ROUNDING_S, lab.trace()
    assert lab.is_up()
    assert len(bob.app.received) == 1


@each_delay
@each_order
def test_a_notification_opens_the_firewall_of_a_known_peer(delay: float, reverse: bool) -> None:
    lab = Lab(delay=delay, agents=0, servers=1)
    alice = lab.add_host(2 if reverse else 1)
    bob = lab.add_host(1 if reverse else 2, nat="firewall")
    lab.start()
    let_session_end(lab, alice, bob)
    assert ping(lab, alice, bob) <= 4 * delay + ROUNDING_S
    assert len(bob.app.received) == 1


@pytest.mark.slow
@each_costly_delay
@each_order
@pytest.mark.parametrize("cause", ["clock set back", "blocked", "blocked after a restart"])
def test_known_peers_without_early_packets_wait_for_the_tunnel(
    delay: float, reverse: bool, cause: str
) -> None:
    lab, alice, bob = start_known_peers(delay, reverse)
    if cause == "clock set back":
        alice.clock_offset_s = -1000
    else:
        block_early_packets(lab)
    if cause != "blocked":
        alice.start()
    # A restarted agent needs the peer's consent to a reset, which takes two more round trips. If
    # its messages are blocked, it first has to find the relay, which doubles all round trips.
    reset_s = {"clock set back": 4 * delay, "blocked after a restart": 1.0 + 16 * delay}
    bound_s = 8 * delay + 0.25 + reset_s.get(cause, 0.0)
    if delay > 0.02:
        # A far peer's timers outlast the setup: a packet that was just repeated awaits its
        # acknowledgement before it takes the tunnel, and an offer that a reset met is repeated.
        bound_s += lab.settings.retry_s + HANDSHAKE_RTTS * 2 * delay
    assert ping(lab, alice, bob) <= bound_s, lab.trace()
    assert lab.is_up()
    assert len(bob.app.received) == 1


CONTACT_ID = slice(8, 16)  # its place in an early message


@each_delay
@pytest.mark.parametrize("restart", [False, True])
def test_replayed_early_packets_are_rejected(delay: float, restart: bool) -> None:
    lab, alice, bob = start_pair(delay)
    sent = lab.network.capture()
    let_session_end(lab, alice, bob)
    let_session_end(lab, alice, bob)

    def replay() -> None:
        recorded = early_messages(sent, alice)
        assert len(recorded) >= 2
        for message in recorded:
            bob.call(bob.agent.on_peer_message, alice.endpoint, message)
            with_newer_id = bytearray(message)
            with_newer_id[CONTACT_ID] = (int.from_bytes(message[CONTACT_ID]) + 2**40).to_bytes(8)
            bob.call(bob.agent.on_peer_message, alice.endpoint, bytes(with_newer_id))
        lab.run(1)
        assert not bob.app.received
        assert bob.tunnel_state(alice) == "idle"

    if restart:
        bob.start()
        replay()
        let_session_end(lab, bob, alice)  # Since his restart only Bob has started a contact.
    replay()
    assert lab.time_ping(alice, bob) <= 2 * delay + ROUNDING_S


@each_delay
def test_replayed_early_packets_are_rejected_although_a_server_names_their_contact(
    delay: float,
) -> None:
    lab, alice, bob = start_pair(delay)
    sent = lab.network.capture()
    let_session_end(lab, alice, bob)
    let_session_end(lab, alice, bob)
    first_message = early_messages(sent, alice)[0]
    nonce = int.from_bytes(first_message[CONTACT_ID])
    lab.servers[0].notify(bob, lab.records_of(alice), nonce)
    lab.run(2 * delay)
    bob.call(bob.agent.on_peer_message, alice.endpoint, first_message)
    lab.run(1)
    assert bob.tunnel_state(alice) != "idle", "the notification has arrived"
    assert not bob.app.received


@each_delay
def test_a_revoked_peer_is_no_longer_known(delay: float) -> None:
    lab, alice, bob = start_known_peers(delay)
    lab.revoke(alice.number)
    lab.run(1)
    alice.app.ping(bob.eid)
    lab.run(20)
    assert not bob.app.received
    assert bob.tunnel_state(alice) is None
    bob.app.ping(alice.eid)
    lab.run(20)
    assert not alice.app.received


def test_a_peer_is_saved_once_its_mapping_is_confirmed() -> None:
    """That holds even if its tunnel was up before."""
    lab, alice, bob = start_pair(0.01)
    lab.lose_quorum()
    ping(lab, alice, bob, 40)
    assert lab.is_up()
    assert not alice.saved.peers
    lab.regain_quorum()
    lab.run(90)
    assert [peer.key for peer in alice.saved.peers] == [bob.data_key]


def test_a_peer_is_saved_only_with_its_newest_key() -> None:
    """At the next start an older key would take the peer's prefixes, and so end its tunnel."""
    lab, alice, bob = start_pair(0.0)
    ping(lab, alice, bob, 2)
    bob.rotate(7)
    lab.run(40)
    assert [peer.key for peer in alice.saved.peers] == [bob.data_key]
    lab.kill_servers()
    alice.start()
    lab.run(0.6)
    assert lab.is_up()


@pytest.mark.parametrize("resume", [Host.start, Host.reboot])
def test_a_prefix_that_moved_while_the_agent_was_stopped_is_reached(
    resume: Callable[[Host], None],
) -> None:
    lab = Lab(agents=1, servers=1)
    [alice] = lab.hosts
    old_owner = lab.add_host(2, subnets=["10.66.20.1/32"])
    lab.start()
    ping(lab, alice, old_owner, 32)
    alice.stop()
    lab.servers[0].lose_subscriptions()
    lab.set_prefixes(old_owner.number, f"{old_owner.eid}/32")
    new_owner = lab.add_host(3, subnets=["10.66.20.1/32"])
    new_owner.start()
    lab.run(1)
    resume(alice)
    lab.run(5)
    number = alice.app.ping(ip_address("10.66.20.1"))
    lab.run(1)
    assert new_owner.app.received == [number]


def test_one_notification_introduces_a_peer_and_gives_its_prefix_to_another() -> None:
    lab = start_lab(0.0, agents=3, servers=1)
    alice, bob, carol = lab.hosts
    ping(lab, alice, carol, 1)
    [of_bob] = lab.records_of(bob)
    [of_carol] = lab.records_of(carol)
    taken_over = replace(of_carol, eid=of_bob.eid, version=of_bob.version + 1)
    notify = MapNotify(lab.lookup_nonce(NOTIFIES), (of_bob, of_carol, taken_over))
    alice.call(
        alice.agent.on_server_message, lab.servers[0].info.control_address, codec.encode(notify)
    )
    assert alice.peer(bob.eid) == alice.peer(carol.eid)
    assert alice.tunnel_state(carol) == "up"


@pytest.mark.slow
@each_costly_delay
@pytest.mark.parametrize(
    ("fault", "one_way_trips"),
    [
        pytest.param(Fault("early", source="a1"), 4, id="ping"),
        pytest.param(Fault("opener"), 2, id="opener"),
        pytest.param(Fault("ctl.data.request"), 2, id="request"),
        pytest.param(Fault("ctl.data.reply"), 2, id="reply"),
        pytest.param(Fault("ctl.data.push"), 2, id="notification"),
    ],
)
def test_cached_peers_reconnect_without_packet_loss_when_any_one_message_is_lost(
    delay: float, fault: Fault, one_way_trips: int
) -> None:
    lab, alice, bob = start_known_peers(delay)
    lab.network.faults.append(replace(fault))
    assert ping(lab, alice, bob) <= one_way_trips * delay + 0.03
    assert len(alice.app.received) == len(bob.app.received) == 1
    assert lab.is_up()


@each_delay
def test_a_lost_early_answer_of_a_known_peer_goes_through_the_tunnel(delay: float) -> None:
    lab, alice, bob = start_known_peers(delay)
    lab.network.faults.append(Fault("early.packet", source=bob.name))
    assert ping(lab, alice, bob) <= 8 * delay + lab.settings.retry_s + 0.01
    assert len(alice.app.received) == len(bob.app.received) == 1


# Several endpoints


def start_with_two_links(delay: float, reverse: bool, early: bool = True) -> tuple[Lab, Host, Host]:
    """Return a lab in which Bob has a second link."""
    lab = Lab(delay=delay, agents=0, servers=1, settings=Settings(early_packets=early))
    alice = lab.add_host(2 if reverse else 1)
    bob = lab.add_host(1 if reverse else 2, "192.0.2.50", "198.51.100.1")
    lab.start()
    return lab, alice, bob


@each_delay
@each_order
@pytest.mark.parametrize("early", [True, False])
def test_a_peer_whose_first_endpoint_is_unreachable_is_reached_at_its_second(
    delay: float, reverse: bool, early: bool
) -> None:
    lab, alice, bob = start_with_two_links(delay, reverse, early)
    lab.network.block(alice.address, bob.address)
    assert ping(lab, alice, bob, 17) <= (0.41 if early else 5) + 8 * delay
    assert lab.is_up(), lab.trace()


@pytest.mark.slow
@each_costly_delay
@each_order
def test_traffic_fails_over_from_a_silent_link_and_later_fails_back(
    delay: float, reverse: bool
) -> None:
    lab, alice, bob = start_with_two_links(delay, reverse)
    per_second = 50
    # An answer must not arrive at the very moment of a ping, or their order would be arbitrary.
    lab.network.set_delay(alice, bob, delay + 20e-6)
    pings = alice.app.ping_every(1 / per_second, bob.eid, 120 * per_second)
    lab.run(5)
    lab.network.block(alice.address, bob.address)
    lab.run(25)
    assert alice.app.delivery(pings[: 25 * per_second]).lost / per_second <= 5 + 8 * delay
    lab.network.unblock_all()
    lab.run(75)
    [peer] = alice.status().peers
    assert peer.endpoint == str(bob.endpoint)
    assert lab.resets() == 0
    assert alice.app.delivery(pings[60 * per_second : 100 * per_second]).lost == 0


# Everything at once


def cause_random_event(lab: Lab, rng: random.Random, step: int) -> None:
    host, peer = rng.sample(lab.hosts, 2)
    match rng.randrange(9):
        case 0:
            host.move(f"192.0.2.{100 + step}")
        case 1 if host.is_running:
            host.reboot(down_s=rng.random() * 3)
        case 2 if host.is_running:
            host.rotate(rng.randrange(100, 1000))
        case 3:
            host.flush_kernel()
        case 4:
            host.flush_data_interface()
        case 5 if host.is_running:
            host.start()
        case _:
            host.app.ping_every(0.02, peer.eid, 50)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(6), *drill(*range(6, 60))])
def test_all_hosts_reach_each_other_after_random_events(seed: int) -> None:
    rng = random.Random(seed)
    lab = Lab(seed=seed, delay=rng.choice([0.0, 0.002, 0.02, 0.08]), agents=0, servers=1)
    for number in range(1, 4):
        lab.add_host(number, settings=Settings(early_packets=rng.random() < 0.8))
    lab.start()
    lab.network.loss = rng.choice([0, 0.01, 0.1, 0.3])
    if rng.random() < 0.5:
        delay_notifications(lab, 0.1)
    for step in range(25):
        cause_random_event(lab, rng, step)
        lab.run(rng.choice([0.01, 0.2, 2, 20]))
    lab.network.loss = 0
    lab.run(5)
    for host, peer in itertools.permutations(lab.hosts, 2):
        pings = host.app.ping_every(0.1, peer.eid, 250)
        lab.run(26)
        assert host.app.delivery(pings[-10:]).lost == 0, f"{host} to {peer}{lab.trace()}"
