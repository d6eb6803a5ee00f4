"""The simulated WireGuard shows the stalls that were measured on real devices, and their cures.

Without these tests the simulations of the agent would prove nothing.
"""

from ipaddress import ip_address

import pytest

from support.sim.agents.network import Fault
from support.sim.agents.plain_hosts import PORT, peers, unconfigured_hosts
from wgmap.addresses import Endpoint


@pytest.mark.parametrize("delay", [0.0, 0.002, 0.02, 0.08])
def test_a_first_packet_takes_two_round_trips(delay: float) -> None:
    _, alice, bob = peers(delay)
    alice.send(bob)
    assert alice.time_answer() == pytest.approx(4 * delay)


@pytest.mark.parametrize("delay", [0.002, 0.02, 0.08])
def test_crossing_initiations_cost_five_seconds(delay: float) -> None:
    _, alice, bob = peers(delay)
    alice.send(bob)
    bob.add_peer(alice, keepalive_s=25)
    assert alice.time_answer() > 5


def test_an_initiation_to_a_device_that_does_not_know_the_peer_costs_five_seconds() -> None:
    world, alice, bob = unconfigured_hosts(0.02)
    alice.add_peer(bob)
    alice.send(bob)
    world.after(0.03, bob.add_peer, alice)
    assert alice.time_answer() > 5


def test_a_peer_reset_ends_the_handshake_stall_but_a_keepalive_or_new_endpoint_does_not() -> None:
    world, alice, bob = unconfigured_hosts(0.02)
    alice.add_peer(bob)
    alice.send(bob)
    world.run(0.1)
    bob.add_peer(alice)
    alice.add_peer(bob, keepalive_s=25)
    assert not alice.is_answered_within(4)
    alice.reset_peer(bob)
    alice.send(bob)
    assert alice.time_answer() == pytest.approx(0.08)


@pytest.mark.parametrize("kind", ["data.init", "data.response"])
def test_a_lost_handshake_message_costs_five_seconds(kind: str) -> None:
    _, alice, bob = peers(0.02)
    alice.network.faults.append(Fault(kind))
    alice.send(bob)
    assert alice.time_answer() > 5


def test_switching_keepalives_on_starts_a_handshake() -> None:
    world, alice, bob = peers(0.02)
    world.run(1)
    alice.add_peer(bob, keepalive_s=25)
    world.run(0.1)
    assert bob.device.dump().peers[alice.device.key].last_handshake is not None


def test_only_the_newest_128_packets_are_staged() -> None:
    world, alice, bob = peers(0.02)
    packets = [bytes((number,)) for number in range(200)]
    for packet in packets:
        alice.send(bob, packet)
    world.run(1)
    assert bob.received == packets[-128:]


def test_an_endpoint_follows_an_authenticated_packet() -> None:
    world, alice, bob = peers(0.02)
    alice.send(bob)
    alice.time_answer()
    new_address = ip_address("192.0.2.77")
    alice.addresses = (new_address,)
    alice.send(bob)
    world.run(0.1)
    assert bob.device.dump().peers[alice.device.key].endpoint == Endpoint(new_address, PORT)


@pytest.mark.parametrize(("interval_s", "is_accepted"), [(0.01, False), (0.03, True)])
def test_an_initiation_right_after_another_is_dropped(interval_s: float, is_accepted: bool) -> None:
    world, alice, bob = peers(0.0)
    alice.send(bob)
    world.run(interval_s)
    alice.received.clear()
    alice.reset_peer(bob)
    alice.send(bob)
    assert alice.is_answered_within(1) is is_accepted


def test_a_full_socket_drops_the_last_packets() -> None:
    world, alice, bob = peers(0.02)
    bob.device.socket_capacity = 90
    packets = [bytes((number,)) for number in range(100)]
    for packet in packets:
        alice.send(bob, packet)
    world.run(1)
    assert bob.received == packets[:90]


def test_a_path_silently_drops_packets_above_its_mtu_in_one_direction() -> None:
    world, alice, bob = peers(0.02)
    alice.network.set_mtu(alice, bob, 1400)
    largest = bytes(1400 - 60)  # A tunnel over IPv4 adds 60 bytes.
    too_large = largest + b"\0"
    alice.send(bob, largest)
    alice.send(bob, too_large)
    world.run(1)
    bob.send(alice, too_large)
    world.run(1)
    assert bob.received == [largest]
    assert alice.received == [too_large]
