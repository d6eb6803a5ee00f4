"""Hosts in networks without UDP fall back to TLS, and return when UDP works."""

import pytest

from support.sim.agents.host import Host
from support.sim.agents.lab import DELAYS, Lab
from support.sim.agents.network import ALWAYS, Fault
from wgmap.wg.interface import PeerConfig
from wgmap_agent.core.control.tls_fallback import LAST_RESORT_AFTER_S, MAX_LAST_RESORT_S

pytestmark = pytest.mark.pairwise

FALLBACK_S = 6.0  # from the first unanswered request until the host is registered over TLS
RETURN_S = 40.0  # the longest pause between two checks of UDP, with a margin


def create_lab(delay: float, *, offers_tls: bool = True) -> Lab:
    lab = Lab(delay=delay)
    if offers_tls:
        for server in lab.servers:
            server.offer_tls()
    return lab


def block_udp(lab: Lab, host: Host) -> None:
    lab.network.faults += [
        Fault("", source=host.name, count=ALWAYS),
        Fault("", destination=host.name, count=ALWAYS),
    ]


def start_without_udp(delay: float, *, offers_tls: bool = True) -> tuple[Lab, Host, Host]:
    """Return a lab, its host without UDP, and its other host."""
    lab = create_lab(delay, offers_tls=offers_tls)
    guest, peer = lab.hosts
    block_udp(lab, guest)
    guest.start()
    peer.start()
    lab.run(FALLBACK_S + 10 * delay)
    return lab, guest, peer


def transports(host: Host) -> list[str]:
    return [server.transport for server in host.status().servers]


def path(host: Host, other: Host) -> str | None:
    peer = host.peer(other.eid)
    return peer.path if peer else None


def attempts(host: Host) -> int:
    return host.counter("tls_link_opened") + host.counter("tls_link_failed")


def count_lost_pings(lab: Lab, sender: Host, receiver: Host, seconds: float) -> int:
    """Ping 20 times a second, and return the number of pings without an answer."""
    pings = sender.app.ping_every(0.05, receiver.eid, int(seconds / 0.05))
    lab.run(seconds + 1)
    return len(set(pings) - sender.app.answered.keys())


@pytest.mark.parametrize("delay", DELAYS)
@pytest.mark.parametrize("guest_begins", [True, False])
def test_a_host_without_udp_registers_and_is_reached(delay: float, guest_begins: bool) -> None:
    lab, guest, peer = start_without_udp(delay)
    assert lab.is_registered()
    assert transports(guest) == ["tls"] * 3
    assert transports(peer) == ["udp"] * 3
    sender, receiver = (guest, peer) if guest_begins else (peer, guest)
    assert lab.time_ping(sender, receiver) < 0.02 + 8 * delay  # No direct path is waited for.
    lab.run(3)
    assert lab.is_up()
    assert path(guest, peer) == path(peer, guest) == "relay"
    assert not guest.status().problems


@pytest.mark.slow
def test_without_tls_fallback_the_host_reports_blocked_udp_and_keeps_trying_udp() -> None:
    lab, guest, _ = start_without_udp(0.02, offers_tls=False)
    lab.run(600)
    status = guest.status()
    assert not status.registered
    assert {server.tls_error for server in status.servers} == {"Connection refused"}
    assert "control.tls_port" in status.problems[0].fix
    assert attempts(guest) < 3 * 25
    lab.network.faults[:] = [Fault("probe", count=ALWAYS)]  # Only the tunnels can find UDP now.
    lab.run(2 * RETURN_S)
    assert lab.is_registered()
    assert {server.tls_error for server in guest.status().servers} == {None}


@pytest.mark.slow
@pytest.mark.parametrize("delay", DELAYS)
def test_udp_checks_lose_no_packet_and_the_return_to_udp_keeps_the_session(delay: float) -> None:
    lab, guest, peer = start_without_udp(delay)
    lab.time_ping(peer, guest)
    lab.run(3)
    assert count_lost_pings(lab, peer, guest, 2 * RETURN_S) == 0
    assert attempts(guest) == 3
    resets = guest.control.removals, lab.resets()
    lab.network.faults.clear()
    in_flight = 1 + 6 * delay / 0.05  # in the link, and on the relay when that is left
    assert count_lost_pings(lab, peer, guest, RETURN_S) <= in_flight
    assert transports(guest) == ["udp"] * 3
    assert not guest.tls_connections
    assert (guest.control.removals, lab.resets()) == resets
    assert path(guest, peer) == path(peer, guest) == "direct"


@pytest.mark.parametrize("delay", DELAYS)
def test_traffic_continues_when_udp_is_blocked_later(delay: float) -> None:
    lab = create_lab(delay)
    lab.start()
    guest, peer = lab.hosts
    lab.time_ping(guest, peer)
    lab.run(3)
    block_udp(lab, guest)
    assert lab.time_outage(guest, peer, 30) < 15
    assert transports(guest) == ["tls"] * 3


def test_a_single_answer_to_a_probe_does_not_take_a_tunnel_off_tls() -> None:
    lab, guest, _ = start_without_udp(0.02)
    name = guest.name
    lab.network.faults[:] = [
        Fault("ctl", source=name, count=ALWAYS),
        Fault("probe.answer", destination=name, skip=1, count=ALWAYS),
    ]
    lab.run(2 * RETURN_S)
    assert lab.network.faults[1].matched > 1
    assert transports(guest) == ["tls"] * 3
    assert attempts(guest) == 3


def test_a_server_that_udp_does_not_reach_keeps_its_link() -> None:
    lab, guest, _ = start_without_udp(0.02)
    lab.network.faults[:] = [Fault("", guest.name, "ms2", count=ALWAYS)]
    lab.run(RETURN_S)
    assert transports(guest) == ["udp", "tls", "udp"]


def test_no_link_is_opened_while_any_tunnel_works_over_udp() -> None:
    lab = create_lab(0.02)
    host = lab.hosts[0]
    lab.servers[0].die()
    host.start()
    lab.run(300)
    assert attempts(host) == 0
    block_udp(lab, host)
    lab.run(300)
    assert "tls" in transports(host)


@pytest.mark.slow
@pytest.mark.parametrize(("event", "limit_s"), [("break", 4), ("restart", 2), ("move", 1)])
def test_broken_tls_links_are_reconnected(event: str, limit_s: float) -> None:
    lab, guest, peer = start_without_udp(0.02)
    lab.time_ping(peer, guest)
    lab.run(100)
    former = set(guest.tls_connections)
    if event == "break":
        for connection in list(guest.tls_connections.values()):
            connection.break_off()
    elif event == "restart":
        guest.start()
    else:
        guest.move("192.0.2.77")
    assert lab.time_outage(peer, guest) < limit_s
    assert transports(guest) == ["tls"] * 3
    assert former.isdisjoint(guest.tls_connections)


def test_a_move_to_a_network_with_udp_ends_the_links_at_once() -> None:
    lab, guest, _ = start_without_udp(0.02)
    lab.run(100)
    lab.network.faults.clear()
    guest.move("192.0.2.77")
    lab.run(1)
    assert transports(guest) == ["udp"] * 3
    assert not guest.tls_connections
    assert lab.registered_addresses(guest) == ["192.0.2.77"]


def start_without_handshakes(lab: Lab) -> Host:
    """Start both hosts, and return the one whose UDP probes pass, but not its handshakes."""
    victim, peer = lab.hosts
    lab.network.faults.append(Fault("ctl", source=victim.name, count=ALWAYS))
    victim.start()
    peer.start()
    lab.run(LAST_RESORT_AFTER_S)
    assert attempts(victim) == 0
    return victim


@pytest.mark.slow
@pytest.mark.parametrize("delay", DELAYS)
def test_a_host_without_handshakes_keeps_one_link_until_another_tunnel_works(delay: float) -> None:
    lab = create_lab(delay)
    victim = start_without_handshakes(lab)
    peer = lab.hosts[1]
    lab.run(RETURN_S)
    assert lab.is_registered()
    lab.run(600)
    assert sorted(transports(victim)) == ["tls", "udp", "udp"]
    assert attempts(victim) == 1
    lab.time_ping(peer, victim)
    lab.run(RETURN_S)
    assert path(victim, peer) == path(peer, victim) == "direct"
    lab.network.faults.clear()
    lab.run(2 * RETURN_S)
    assert not victim.tls_connections


@pytest.mark.parametrize("number", range(3))
def test_the_last_resort_tls_link_is_tried_at_each_server(number: int) -> None:
    lab = create_lab(0.02, offers_tls=False)
    lab.servers[number].offer_tls()
    victim = start_without_handshakes(lab)
    lab.run(3 * RETURN_S)
    assert transports(victim)[number] == "tls"


@pytest.mark.slow
def test_the_control_tunnel_to_a_single_server_returns_from_tls_to_udp() -> None:
    lab = create_lab(0.02)
    for server in lab.servers[1:]:
        server.die()
    victim = start_without_handshakes(lab)
    lab.run(3 * RETURN_S)
    assert victim.tls_connections
    lab.network.faults.clear()
    lab.run(MAX_LAST_RESORT_S + RETURN_S)
    assert not victim.tls_connections
    assert lab.is_registered()


def test_a_host_that_all_servers_refuse_seldom_tries_a_link() -> None:
    lab = create_lab(0.02)
    host = lab.hosts[0]
    for server in lab.servers:
        server.wireguard.configure(PeerConfig(host.control.key, remove=True))
    host.start()
    lab.run(600)
    assert not host.status().registered
    assert 3 < attempts(host) <= 20
