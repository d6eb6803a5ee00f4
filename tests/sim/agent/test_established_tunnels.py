"""Established tunnels under moves, idleness and withdrawals; control tunnels and registrations."""

from dataclasses import replace

import pytest

from support.lanes import slow
from support.sim.agents.lab import Lab, start_lab
from support.sim.agents.network import ALWAYS, Fault
from wgmap.lisp import codec
from wgmap.lisp.messages import MapNotify
from wgmap.lisp.sync_token import NOTHING_HELD, SYNC_TOKEN_BYTES, SyncToken
from wgmap_agent.core.types import Saved

pytestmark = pytest.mark.pairwise

each_delay = pytest.mark.parametrize("delay", [0.0, 0.02, *slow(0.08)])


def start_with_tunnel(delay: float = 0.02, servers: int = 3) -> Lab:
    """Return a lab with two agents whose tunnel is up."""
    lab = start_lab(delay, servers=servers)
    alice, bob = lab.hosts
    lab.time_ping(alice, bob)
    lab.run(1)
    return lab


@each_delay
def test_traffic_resumes_within_a_round_trip_after_the_sender_changes_its_address(
    delay: float,
) -> None:
    lab = start_with_tunnel(delay)
    alice, bob = lab.hosts
    alice.move("192.0.2.91")
    assert lab.time_outage(alice, bob) <= 2 * delay + 0.1, lab.trace()
    lab.wait_until(lab.is_registered, 5)
    assert lab.registered_addresses(alice) == ["192.0.2.91"]


@each_delay
def test_traffic_resumes_within_two_round_trips_after_the_receiver_changes_its_address(
    delay: float,
) -> None:
    lab = start_with_tunnel(delay)
    alice, bob = lab.hosts
    bob.move("192.0.2.92")
    assert lab.time_outage(alice, bob) <= 4 * delay + 0.1, lab.trace()


@each_delay
@pytest.mark.parametrize("lost_notifications", [0, 3])
def test_traffic_resumes_after_both_ends_change_their_addresses_simultaneously(
    delay: float, lost_notifications: int
) -> None:
    lab = start_with_tunnel(delay)
    alice, bob = lab.hosts
    lab.network.faults.append(Fault("ctl.data.push", count=lost_notifications))
    alice.move("192.0.2.91")
    bob.move("192.0.2.92")
    assert lab.time_outage(alice, bob) <= 1 + 8 * delay, lab.trace()
    lab.run(20)
    lab.assert_quiet()


def test_a_stale_source_address_is_cleared_at_once() -> None:
    lab = start_with_tunnel()
    alice, bob = lab.hosts
    nonce = lab.registration(alice).nonce
    alice.move(alice.address)
    assert lab.time_outage(alice, bob) < 0.1
    assert lab.registration(alice).nonce == nonce, "there is nothing to register"


def test_a_flapping_interface_is_followed_at_a_limited_rate() -> None:
    lab = start_with_tunnel()
    alice, bob = lab.hosts
    nonce = lab.registration(alice).nonce
    for number in range(40):
        lab.after(number * 0.01, alice.move, f"192.0.2.{100 + number}")
    lab.run(5)
    assert lab.registration(alice).nonce - nonce <= 10
    assert lab.time_outage(alice, bob) < 0.2, lab.trace()
    assert lab.is_registered()


@each_delay
def test_a_rebooted_peer_is_found_again(delay: float) -> None:
    """WireGuard alone would try a handshake after 15 s, with a peer that has lost our key."""
    lab = start_with_tunnel(delay)
    alice, bob = lab.hosts
    lab.run(3)  # No lookup of the first contact may notify Bob after his reboot.
    bob.reboot()
    assert lab.time_outage(alice, bob, 20) < 5 + 16 * delay, lab.trace()


def test_traffic_continues_while_an_agent_is_stopped() -> None:
    lab = start_with_tunnel()
    alice, bob = lab.hosts
    alice.app.ping_every(0.01, bob.eid, 300)
    lab.run(0.5)
    alice.stop()
    lab.run(0.5)
    alice.start()
    lab.run(6)
    assert not alice.app.unanswered
    assert lab.resets() == 0


@pytest.mark.slow
def test_both_sides_remove_an_idle_peer() -> None:
    lab = start_with_tunnel()
    lab.run(180 + 900 + 60)  # the end of the session, the idle timeout, and a margin
    for host in lab.hosts:
        assert not host.data.peers
        assert not host.kernel.up_prefixes
    alice, bob = lab.hosts
    assert lab.time_ping(alice, bob) < 0.2


@pytest.mark.slow
def test_a_peer_without_a_handshake_is_removed_after_90_s() -> None:
    lab = start_lab(0.02)
    alice, bob = lab.hosts
    bob.data.is_dead = True
    alice.app.ping(bob.eid)
    lab.run(30)
    assert alice.data.peers
    lab.run(70)
    assert not alice.data.peers
    assert not alice.kernel.up_prefixes
    assert alice.counter("handshake_resets_alone") == 1, "WireGuard's own retries follow"
    assert alice.counter("handshake_resets_data") == 0


def test_a_notification_about_an_unused_mapping_creates_no_tunnel() -> None:
    """The peer does not know us, so the first packet must still cause a lookup that notifies it."""
    lab = start_lab(0.02)
    alice, bob = lab.hosts
    lab.servers[0].notify(alice, lab.records_of(bob))
    lab.run(0.5)
    assert not alice.data.peers
    assert lab.time_answer(alice, alice.app.ping_every(0.5, bob.eid, 20)) < 4, lab.trace()


@pytest.mark.parametrize("revoke", [False, True])
def test_a_withdrawal_removes_the_peer_at_once(revoke: bool) -> None:
    lab = start_with_tunnel()
    alice, bob = lab.hosts
    if revoke:
        lab.revoke(bob.number)
    else:
        lab.expire(bob)
    lab.run(0.05)
    assert not alice.data.peers
    assert not alice.kernel.up_prefixes
    alice.app.ping(bob.eid)
    lab.run(1)
    assert alice.app.errors == 1


def test_a_late_notification_does_not_restore_a_withdrawn_peer() -> None:
    lab = start_with_tunnel()
    alice, bob = lab.hosts
    old_records = lab.records_of(bob)
    bob.stop()  # Otherwise he would register again.
    lab.expire(bob)
    lab.run(1)
    lab.servers[0].notify(alice, old_records)
    lab.run(1)
    assert not alice.data.peers


def test_a_late_notification_does_not_restore_an_old_key() -> None:
    lab = start_with_tunnel()
    alice, bob = lab.hosts
    old_records = lab.records_of(bob)
    bob.reboot(new_key=9)
    lab.run(5)
    assert lab.time_outage(alice, bob) < 1
    assert set(alice.data.peers) == {bob.data_key}
    lab.servers[0].notify(alice, old_records)
    lab.run(1)
    assert set(alice.data.peers) == {bob.data_key}


@pytest.mark.slow
def test_the_loss_of_all_servers_affects_no_tunnel() -> None:
    lab = start_with_tunnel()
    alice, bob = lab.hosts
    lab.kill_servers()
    alice.app.ping_every(1.0, bob.eid, 4000)
    lab.run(4000)  # longer than the TTL of 60 minutes
    assert len(alice.app.unanswered) <= 1
    assert lab.resets() == 0


@pytest.mark.parametrize(("dead_servers", "limit_s"), [(0, 0.3), (2, 0.5)])
def test_an_answer_without_quorum_is_used_if_no_better_one_comes(
    dead_servers: int, limit_s: float
) -> None:
    """The agent waits for an authoritative answer, but only briefly if other servers are dead."""
    lab = start_lab(0.02)
    lab.lose_quorum()
    for server in lab.servers[1 : 1 + dead_servers]:
        server.die()
    alice, bob = lab.hosts
    assert lab.time_ping(alice, bob) < limit_s, lab.trace()


# Control tunnels and registrations


def test_a_server_that_learns_our_key_late_causes_no_stall() -> None:
    lab = Lab(delay=0.02, agents=1)
    [host] = lab.hosts
    for server in lab.servers:
        server.wireguard.remove_all_peers()
    host.start()
    lab.run(0.5)
    for server in lab.servers:
        server.admit(host)
    lab.wait_until(lab.is_registered, 2.5)
    assert host.counter("handshake_resets_control") >= 1


def test_a_rebooted_server_gets_a_session_again_without_traffic() -> None:
    """Servers start no handshakes. WireGuard renews the session at a keepalive after 120 s."""
    lab = start_with_tunnel(servers=1)
    [server] = lab.servers
    server.wireguard.remove_all_peers()
    for host in lab.hosts:
        server.admit(host)
    peer = server.wireguard.peers[lab.hosts[0].control.key]
    lab.wait_until(lambda: peer.current is not None, 120 + 25)


def test_an_agent_that_lost_its_nonce_continues_from_that_of_the_servers() -> None:
    lab = start_with_tunnel()
    alice = lab.hosts[0]
    for number in range(5):
        alice.move(f"192.0.2.{120 + number}")
        lab.run(1)
    last_nonce = lab.registration(alice).nonce
    alice.saved = Saved()
    alice.start()
    lab.wait_until(lab.is_registered, 5)
    assert lab.registration(alice).nonce == alice.saved.nonce == last_nonce + 1


@pytest.mark.parametrize("dead_server", range(3))
def test_a_registration_goes_to_the_next_server_if_one_is_silent(dead_server: int) -> None:
    lab = Lab(delay=0.02)
    lab.servers[dead_server].die()
    lab.start()
    assert lab.is_registered()


def test_an_unchanged_registration_is_renewed_with_the_same_nonce() -> None:
    lab = start_lab(0.02, agents=1)
    [host] = lab.hosts
    nonce = lab.registration(host).nonce
    lab.run(600)
    assert lab.registration(host).nonce == nonce
    assert sum(server.service.counters["registration.unchanged"] for server in lab.servers) >= 2


def test_agents_stay_registered_while_all_servers_are_replaced_one_after_another() -> None:
    """The agents are configured with three servers, and end up with three others."""
    lab = start_lab(0.02)
    for leaving in range(3):
        lab.add_server(leaving + 4)
        lab.dismiss_server(leaving + 1)
        members = lab.servers[leaving + 1 :]
        lab.run(1)
        for host in lab.hosts:
            assert set(host.control.peers) == {server.info.control_key for server in members}
        lab.run(19)
        lab.servers[leaving].die()
    remaining = {str(server.info.control_address) for server in lab.servers[3:]}
    for host in lab.hosts:
        servers = host.status().servers
        assert {server.control for server in servers} == remaining
        assert all(server.last_response_s is not None for server in servers), lab.trace()
    alice, bob = lab.hosts
    assert lab.time_ping(alice, bob) < 0.3, lab.trace()
    lab.run(70)
    assert lab.is_registered()


def test_a_notification_from_a_source_other_than_a_map_server_is_dropped() -> None:
    lab = start_with_tunnel()
    alice, bob = lab.hosts
    before = alice.status()
    trace = lab.trace()
    forged = codec.encode(MapNotify(1, lab.records_of(alice)))
    alice.call(alice.agent.on_server_message, bob.control_address, forged)
    after = alice.status()
    assert after.counters == {**before.counters, "datagram_unknown_source": 1}
    assert after.peers == before.peers
    assert lab.trace() == trace, "nothing is sent or changed"


def test_an_agent_that_was_killed_before_saving_asks_for_all_revocations() -> None:
    """The agent finds the tunnels of a former run, but not the last revocation of that run."""
    lab = start_with_tunnel()
    alice, bob = lab.hosts
    lab.network.faults.append(Fault("ctl.data.push", count=ALWAYS))  # No server tells the number.
    sent = lab.network.capture()
    alice.saved = replace(alice.saved, revocation=None)
    alice.start()
    bob.saved = Saved()
    bob.reboot()  # With an empty disk he has no peers, and needs no revocations.
    lab.run(0.5)
    known_revocations = {
        (sender, SyncToken.decode(datagram.content.payload.content[-SYNC_TOKEN_BYTES:]).number)
        for _, sender, datagram in sent
        if datagram.kind in {"ctl.data.request", "ctl.data.register"}
    }
    assert known_revocations == {(alice, 0), (bob, NOTHING_HELD)}
