"""A host that starts costs the servers little, and does not multiply their overload (ADR 37)."""

from collections import Counter
from ipaddress import ip_address, ip_network

import pytest

from support.sim.agents.lab import DELAYS, START_S, Lab, start_lab
from support.sim.agents.load import HostAndServers
from support.sim.agents.network import ALWAYS, Fault
from wgmap.identifiers import PeerNumber
from wgmap.protocol import search
from wgmap_agent.core.control.servers import CLOCK_BEHIND, RESET_S, SELDOM_S, SHUT_OUT
from wgmap_agent.core.types import Saved
from wgmap_cluster.state.commands import Expire
from wgmap_cluster.state.registration import expires_at


def silence_responders(lab: Lab) -> None:
    """Drop all requests inside the control tunnels, whose handshakes still succeed."""
    lab.network.faults.append(Fault("ctl.data.", source=lab.hosts[0].name, count=ALWAYS))


def test_an_unchanged_start_writes_nothing_and_needs_no_announcement() -> None:
    lab = HostAndServers(seed=0)
    load = lab.load_of(HostAndServers.boot)
    assert lab.is_registered()
    assert load.registrations == 0
    assert load.messages <= 9
    assert lab.host.counter("notification_received") == 0


def test_a_signed_host_starts_without_a_write_too() -> None:
    lab = Lab(delay=0.02, agents=1, is_signed=True)
    lab.start()
    index = lab.driver.machine.index
    lab.hosts[0].reboot()
    lab.start()
    assert lab.driver.machine.index == index


@pytest.mark.parametrize("delay", DELAYS)
@pytest.mark.parametrize("change", ["address", "key", "expiry"])
def test_a_start_after_a_change_is_registered_and_reached(delay: float, change: str) -> None:
    lab = start_lab(delay)
    alice, bob = lab.hosts
    bob.power_off()
    if change == "address":
        bob.move("192.0.2.99")
    elif change == "expiry":
        lab.expire(bob)
    bob.reboot(new_key=77 if change == "key" else None)
    lab.start()
    assert lab.registered_addresses(bob) == [str(bob.address)]
    assert lab.registration(bob).data_key == bob.data_key
    assert lab.time_ping(alice, bob) <= lab.first_contact_s + 0.01


def test_a_start_registers_an_endpoint_that_was_refused_before() -> None:
    lab = Lab(delay=0.02, agents=0)
    host = lab.add_host(1, "192.0.2.11", "2001:db8::b")
    anywhere = lab.state.peers[PeerNumber(1)].spec.allowed_endpoints
    lab.set_peer(host, allowed_endpoints=anywhere[:1])
    lab.start()
    assert lab.registered_addresses(host) == ["192.0.2.11"]
    host.power_off()
    lab.set_peer(host, allowed_endpoints=anywhere)
    host.power_on()
    lab.wait_until(lab.is_registered, START_S)
    assert sorted(lab.registered_addresses(host)) == ["192.0.2.11", "2001:db8::b"]


def test_a_host_that_has_lost_its_nonce_registers_a_new_prefix() -> None:
    lab = start_lab(0.02, agents=1)
    [host] = lab.hosts
    host.power_off()
    host.saved = Saved()
    host.prefixes += (ip_network("10.66.200.0/24"),)
    lab.set_prefixes(host.number, *map(str, host.prefixes))
    host.power_on()
    lab.start()
    assert len(lab.state.peer_mappings[lab.registration(host).peer]) == 2


def test_a_start_just_before_the_expiry_is_in_the_log_when_it_is_acknowledged() -> None:
    lab = start_lab(0.02, servers=1)
    end = expires_at(lab.registration(lab.hosts[0]))
    for host in lab.hosts:
        host.power_off()
    lab.commit(Expire(end - 3))
    for host in lab.hosts:  # The second one comes between two batches of renewals.
        host.power_on()
        lab.run(1.0)
        assert host.status().registered
        assert expires_at(lab.registration(host)) > end


def test_a_move_before_the_first_acknowledgement_is_retransmitted_without_startup_backoff() -> None:
    lab = start_lab(0.02, agents=1)
    [host] = lab.hosts
    lab.lose_quorum()
    host.start()
    lab.run(12.0)
    lab.regain_quorum()
    lab.network.faults.append(Fault("ctl.data.register"))
    host.move("192.0.2.99")
    lab.wait_until(lambda: lab.registered_addresses(host) == ["192.0.2.99"], 0.4)


def test_a_host_learns_of_a_revocation_and_a_restart_that_it_has_missed() -> None:
    lab = start_lab(0.02)
    alice, bob = lab.hosts
    lab.time_ping(alice, bob)
    lab.run(START_S)
    alice.stop()
    lab.revoke(bob.number)
    lab.servers[0].restart()
    lab.run(SELDOM_S)
    alice.start()
    lab.wait_until(lambda: bob.data_key not in alice.data.peers, 0.2)
    lab.wait_until(lambda: alice.counter("server_restarted") == 1, 0.2)


@pytest.mark.parametrize("seed", range(3))
def test_a_host_that_boots_during_a_server_overload_sends_few_messages(seed: int) -> None:
    lab = HostAndServers(seed)
    load = lab.load_of(HostAndServers.boot_into_overload)
    assert load.messages <= 80
    assert load.handshakes <= 15
    lab.wait_until(lambda: lab.host.status().settled, 1.2 * SELDOM_S)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_silence_causes_a_renewal_and_a_report_only_if_the_servers_have_restarted(
    *, is_restarted: bool
) -> None:
    lab = HostAndServers(seed=0)
    silence_responders(lab)
    lab.host.app.ping(ip_address("10.66.99.1"))
    lab.run(RESET_S)
    lab.network.faults.clear()
    for server in lab.servers if is_restarted else ():
        server.restart()
    capture = lab.network.capture()
    lab.run(10.0)
    kinds = Counter(sent.datagram.kind for sent in capture)
    assert kinds["ctl.data.reply"] or kinds["ctl.data.stamps"]
    assert kinds["ctl.data.register"] == kinds["ctl.data.heartbeat"] == is_restarted


def test_an_overloaded_server_causes_one_search_but_no_reset_and_no_revocation_warning() -> None:
    lab = HostAndServers(seed=0)
    silence_responders(lab)
    lab.host.reboot()
    lab.run(SELDOM_S - 1)
    assert lab.host.counter("handshake_resets_control") == 0
    assert lab.host.counter("server_searches") == 1
    [problem] = lab.host.status().problems
    assert problem.what != SHUT_OUT


@pytest.mark.parametrize(
    ("offset_s", "expected"), [(-86_400, CLOCK_BEHIND), (0, SHUT_OUT)], ids=["behind", "right"]
)
def test_a_host_without_handshakes_reports_a_clock_that_is_behind_its_last_run(
    offset_s: float, expected: str
) -> None:
    lab = HostAndServers(seed=0)
    lab.network.faults.append(Fault("ctl", count=ALWAYS))
    lab.host.last_run_at = lab.world.wall_time
    lab.host.clock_offset_s = offset_s
    lab.host.reboot()
    lab.run(SELDOM_S)
    assert [problem.what for problem in lab.host.status().problems] == [expected]


def test_control_tunnel_resets_resume_when_an_overloaded_server_dies() -> None:
    lab = HostAndServers(seed=0)
    silence_responders(lab)
    lab.host.reboot()
    lab.run(RESET_S)
    lab.kill_servers()
    lab.wait_until(lambda: lab.host.counter("handshake_resets_control") >= 3, 2.1 * SELDOM_S)


def test_overloaded_servers_are_pinged_continuously_while_a_search_would_replace_them() -> None:
    lab = HostAndServers(seed=0)
    silence_responders(lab)
    lab.host.power_off()
    lab.add_server(4)
    lab.host.power_on()
    lab.wait_until(lambda: lab.host.counter("server_searches"), SELDOM_S)
    capture = lab.network.capture()
    lab.run(search.WINDOW_S)
    requests = [sent for sent in capture if sent.datagram.kind == "ctl.data.request"]
    assert len(requests) >= 3 * search.WINDOW_S / search.RESEND_S


@pytest.mark.parametrize("delay", DELAYS)
def test_a_lookup_fails_over_at_once_just_after_a_handshake(delay: float) -> None:
    lab = start_lab(delay)
    alice, bob = lab.hosts
    preferred = alice.agent.ordered_servers(lab.now)[0]
    next(server for server in lab.servers if server.info == preferred.info).die()
    assert lab.time_ping(alice, bob) <= lab.hedge_s + lab.first_contact_s + 0.001


@pytest.mark.parametrize("delay", DELAYS)
def test_a_control_tunnel_that_breaks_just_after_its_handshake_is_reset_without_delay(
    delay: float,
) -> None:
    lab = start_lab(delay)
    alice, bob = lab.hosts
    alice.reboot()
    lab.run(0.5)  # The agent has not polled its interface yet.
    for server in lab.servers:  # They lose their sessions, as in a reboot.
        server.wireguard.remove_all_peers()
        for host in lab.hosts:
            server.admit(host)
    alice.app.ping(bob.eid)
    lab.wait_until(lambda: alice.peer(bob.eid), RESET_S + 2.5)
