"""Hosts behind NATs: the first reply, the path that they find, and changes of their networks."""

import itertools
from collections import Counter
from ipaddress import ip_address

import pytest

from support.builders.endpoints import first_endpoint
from support.fakes.reflector import reflect
from support.lanes import slow
from support.sim.agents.host import Host
from support.sim.agents.lab import Lab
from support.sim.agents.nat import Nat
from support.sim.agents.network import ALWAYS, Fault
from wgmap.addresses import Endpoint
from wgmap.protocol import nat_probe
from wgmap_agent.core.settings import Settings

pytestmark = pytest.mark.pairwise

ALL_KINDS = ("none", "keep", "change", "symmetric", "cgnat", "firewall")
MAIN_KINDS = ("none", "change", "symmetric", "firewall")
PREDICTABLE = {"none", "keep", "change", "cgnat", "firewall"}  # one port for all destinations


def best_path(*kinds: str) -> str:
    return "direct" if {*kinds} <= PREDICTABLE or "none" in kinds else "relay"


def paths(alice: Host, bob: Host) -> set[str | None]:
    """Return the kinds of path that the two hosts report for each other."""
    peers = alice.peer(bob.eid), bob.peer(alice.eid)
    return {peer.path if peer else None for peer in peers}


def create_lab(delay: float, *kinds: str, early: bool = True) -> Lab:
    """Return a lab with one server, and a host behind each of these kinds of NAT."""
    lab = Lab(seed=1, delay=delay, agents=0, servers=1, settings=Settings(early_packets=early))
    for number, kind in enumerate(kinds, 1):
        lab.add_host(number, nat=kind)
    return lab


def start_with_tunnel(delay: float, *kinds: str, early: bool = True) -> tuple[Lab, Host, Host]:
    lab = create_lab(delay, *kinds, early=early)
    lab.start()
    alice, bob = lab.hosts
    alice.app.ping(bob.eid)
    lab.run(5)
    assert lab.is_up()
    return lab, alice, bob


def longest_gap(
    lab: Lab, sender: Host, receiver: Host, seconds: float, interval_s: float = 0.05
) -> float:
    """Ping steadily for some time, and return the longest time without an answer."""
    started_at = lab.now
    pings = sender.app.ping_every(interval_s, receiver.eid, int(seconds / interval_s))
    lab.run(seconds)
    answered = sender.app.answered
    times = sorted(answered[number] for number in pings if number in answered)
    return max(end - start for start, end in itertools.pairwise([started_at, *times, lab.now]))


def nat_of(host: Host) -> Nat:
    return host.network.gateways[host.address]


def last_handshake(host: Host, peer: Host) -> float | None:
    return host.data.peers[peer.data_key].last_handshake


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.02, 0.0])
@pytest.mark.parametrize("peer_kind", ALL_KINDS)
@pytest.mark.parametrize("kind", ALL_KINDS)
def test_hosts_behind_every_pair_of_nat_types_connect_over_the_best_path(
    kind: str, peer_kind: str, delay: float
) -> None:
    """The path is direct wherever the NATs allow that, and not even the first packet is lost."""
    kinds = kind, peer_kind
    lab = create_lab(delay, *kinds)
    lab.start()
    alice, bob = lab.hosts
    pings = alice.app.ping_every(0.02, bob.eid, 10)
    lab.run(2.2)
    assert not alice.app.unanswered
    assert paths(alice, bob) == {best_path(*kinds)}
    assert lab.is_up()
    if {*kinds} <= PREDICTABLE:
        one_way_trips = 5
    elif kinds == ("symmetric", "firewall"):  # At first only Bob knows a relay address.
        one_way_trips = 10
    else:
        one_way_trips = 7 if best_path(*kinds) == "direct" else 8
    assert lab.time_answer(alice, pings[:1]) < one_way_trips * delay + 0.01
    lab.run(300)
    assert lab.time_ping(alice, bob) < 1


@pytest.mark.parametrize("peer_kind", MAIN_KINDS)
@pytest.mark.parametrize("kind", ["keep", "change", "symmetric"])
@pytest.mark.parametrize("new_address", [None, *slow("198.51.100.200")])
@pytest.mark.parametrize("role", ["answers", *slow("sends")])
def test_a_nat_restart_interrupts_traffic_for_less_than_4_s(
    kind: str, peer_kind: str, new_address: str | None, role: str
) -> None:
    lab, alice, bob = start_with_tunnel(0.02, kind, peer_kind)
    handshake = last_handshake(alice, bob)
    lab.after(2, nat_of(alice).restart, ip_address(new_address) if new_address else None)
    sender, receiver = (alice, bob) if role == "sends" else (bob, alice)
    assert longest_gap(lab, sender, receiver, 7) < 4, lab.trace()
    assert paths(alice, bob) == {best_path(kind, peer_kind)}
    assert last_handshake(alice, bob) == handshake


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.02, 0.0])
@pytest.mark.parametrize("peer_kind", MAIN_KINDS)
@pytest.mark.parametrize("visited_kind", MAIN_KINDS)
@pytest.mark.parametrize("both_move", [False, True], ids=["alone", "double jump"])
def test_a_host_that_leaves_its_nat_and_returns_is_reachable_within_a_second(
    visited_kind: str, peer_kind: str, delay: float, both_move: bool
) -> None:
    lab, alice, bob = start_with_tunnel(delay, "keep", peer_kind)
    handshake = last_handshake(alice, bob)
    for site, kind in ((3, visited_kind), (1, "keep")):
        alice.move(lab.network.add_site(site, kind))
        if both_move:
            bob.move(lab.network.add_site(site + 1, peer_kind))
        assert longest_gap(lab, alice, bob, 3) < 1, lab.trace()
        assert paths(alice, bob) == {best_path(kind, peer_kind)}
    assert last_handshake(alice, bob) == handshake


def add_neighbour(lab: Lab, host: Host, number: int) -> Host:
    """Add a host behind the NAT of another host."""
    neighbour = lab.add_host(number, host.address + 1)
    lab.network.gateways[neighbour.address] = nat_of(host)
    return neighbour


def test_two_hosts_behind_one_nat_use_their_private_addresses() -> None:
    lab = create_lab(0.02, "keep")
    [alice] = lab.hosts
    bob = add_neighbour(lab, alice, 2)
    lab.start()
    assert lab.time_ping(alice, bob) < 0.05
    lab.run(5)
    assert alice.data.peers[bob.data_key].endpoint == bob.endpoint
    assert lab.servers[0].relayed <= 10  # only the search's probes, and the key exchange


def test_hosts_behind_symmetric_nats_use_ipv6_if_both_have_it() -> None:
    lab = Lab(delay=0.02, agents=0, servers=1)
    alice = lab.add_host(1, "2001:db8:1::2", nat="symmetric")
    bob = lab.add_host(2, "2001:db8:2::2", nat="symmetric")
    lab.start()
    assert lab.time_ping(alice, bob) < lab.first_contact_s + 0.01
    lab.run(5)
    assert alice.data.peers[bob.data_key].endpoint == Endpoint.parse("[2001:db8:2::2]:51820")


@pytest.mark.slow
def test_a_relay_is_left_as_soon_as_there_is_a_direct_path() -> None:
    lab, alice, bob = start_with_tunnel(0.02, "symmetric", "keep")
    assert paths(alice, bob) == {"relay"}
    nat_of(alice).kind = "keep"
    assert longest_gap(lab, alice, bob, 40, interval_s=0.005) < 0.2
    assert paths(alice, bob) == {"direct"}, "packets in transit must not lead back to the relay"


@pytest.mark.parametrize("delay", [0.0, 0.02])
def test_a_move_leads_back_to_the_relay_that_was_just_left(delay: float) -> None:
    lab, alice, bob = start_with_tunnel(delay, "symmetric", "change")
    nat_of(alice).kind = "keep"
    while paths(alice, bob) != {"direct"}:
        assert lab.now < 120, "no direct path is found"
        longest_gap(lab, alice, bob, 0.1)
    alice.move(lab.network.add_site(3, "symmetric"))
    assert longest_gap(lab, alice, bob, 6) < 1.0, lab.trace()


@pytest.mark.parametrize("delay", [0.0, 0.02])
def test_the_path_search_after_a_move_is_repeated(delay: float) -> None:
    lab, alice, bob = start_with_tunnel(delay, "keep", "change")
    lab.network.faults.append(Fault("ctl.data.relay", count=ALWAYS))
    lab.after(0.25, lab.network.faults.clear)
    alice.move(lab.network.add_site(3, "symmetric"))
    assert longest_gap(lab, alice, bob, 6) < 1.0, lab.trace()


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.0, 0.02])
def test_relayed_traffic_loses_no_packet_while_its_server_leaves_a_request_unanswered(
    delay: float,
) -> None:
    lab, alice, bob = start_with_tunnel(delay, "symmetric", "keep")
    for kind in ("reply", "push", "notify"):
        lab.network.faults.append(Fault(f"ctl.data.{kind}", count=ALWAYS))
    lab.after(10, lab.network.faults.clear)
    alice.app.ping_every(0.03, bob.eid, 700)
    lab.run(22)
    assert not alice.app.unanswered
    assert alice.counter("handshake_resets_control") == 0
    assert alice.counter("server_recovered") == 1


def test_a_direct_path_is_found_without_early_packets() -> None:
    _, alice, bob = start_with_tunnel(0.02, "keep", "change", early=False)
    assert paths(alice, bob) == {"direct"}
    assert not alice.app.unanswered


def test_hosts_without_a_nat_send_only_a_probe_for_nat_traversal() -> None:
    lab = create_lab(0.02, "none", "none")
    alice, bob = lab.hosts
    sent = lab.network.capture()

    def kinds_outside_control_tunnels(ignored: Endpoint | None = None) -> list[str]:
        datagrams = [datagram for _, _, datagram in sent if datagram.destination != ignored]
        return [datagram.kind for datagram in datagrams if not datagram.kind.startswith("ctl")]

    lab.start()
    alice.app.ping(bob.eid)
    lab.run(25)
    assert kinds_outside_control_tunnels().count("probe.request") == 2, "one for each host"
    assert lab.servers[0].relayed == 0
    lookups = sum(host.counter("lookup_sent") for host in lab.hosts)

    sent.clear()
    alice.app.ping(bob.eid)
    lab.run(60)
    # The ping, its answer, and the keepalive with which WireGuard confirms the answer.
    assert kinds_outside_control_tunnels() == ["data.data"] * 3
    assert sum(host.counter("lookup_sent") for host in lab.hosts) == lookups

    former_endpoint = alice.endpoint  # The agent looks for a clone there.
    alice.move("192.0.2.77")
    lab.run(5)
    kinds = set(kinds_outside_control_tunnels(ignored=former_endpoint))
    assert kinds == {"data.data", "probe.request", "probe.answer"}
    assert sum(host.counter("lookup_sent") for host in lab.hosts) == lookups


def test_a_host_behind_a_nat_keeps_its_bindings_open_with_keepalives_to_peers() -> None:
    """Many NATs forget a flow after 30 s of silence."""
    lab, _, bob = start_with_tunnel(0.02, "change", "none")
    periods = 0
    while True:
        sent = lab.network.capture()
        lab.run(30)
        if not lab.is_up():
            break
        assert bob.endpoint in {datagram.destination for _, _, datagram in sent}
        periods += 1
    assert periods >= 5


def test_the_former_public_address_is_not_registered_in_a_network_that_drops_probes() -> None:
    lab = create_lab(0.02, "change")
    lab.start()
    [host] = lab.hosts
    assert lab.registered_addresses(host) == [str(nat_of(host).address)]
    lab.network.faults.append(Fault("probe", count=ALWAYS))
    host.move(lab.network.add_site(77, "change"))
    lab.run(1)
    assert lab.registered_addresses(host) == [str(host.address)]


def test_status_says_that_udp_is_blocked_until_a_server_answers() -> None:
    lab = create_lab(0.02, "keep")
    [host] = lab.hosts
    lab.network.block(host.address, lab.servers[0].addresses[0])
    host.start()
    lab.run(5)
    assert not host.status().problems
    lab.run(10)
    [problem] = host.status().problems
    assert problem.what == "no map server answers at 192.0.2.1:51822 (UDP)"
    assert "control_port = 443" in problem.fix
    lab.network.unblock_all()
    lab.run(40)
    assert not host.status().problems


def test_the_answer_to_the_first_probe_counts_on_a_slow_link() -> None:
    """The answer arrives after the probe has been repeated."""
    lab = create_lab(0.12, "change")
    lab.network.faults.append(Fault("probe.answer", skip=1, count=ALWAYS))
    lab.start()
    [host] = lab.hosts
    assert lab.registered_addresses(host) == [str(nat_of(host).address)]


@pytest.mark.parametrize("knows_nonce", [False, True])
def test_a_forged_nat_probe_answer_does_not_change_the_registered_address(
    knows_nonce: bool,
) -> None:
    """The case with the right nonce shows that the forgery is otherwise well formed."""
    lab = create_lab(0.02, "keep")
    [host] = lab.hosts
    server = lab.servers[0].info
    sent = lab.network.capture()
    host.start()
    [real] = [datagram.content for _, _, datagram in sent if datagram.kind == "probe.request"]
    key = nat_probe.mac_key(server.control_key)
    guessed = nat_probe.probe(key, bytes(nat_probe.NONCE_BYTES))
    victim = Endpoint.parse("203.0.113.9:53")
    forged = reflect(server.control_key, real if knows_nonce else guessed, victim)
    host.call(host.agent.on_peer_message, first_endpoint(server), forged)
    lab.run(1)
    believed = victim.address if knows_nonce else nat_of(host).address
    assert lab.registered_addresses(host) == [str(believed)]


@pytest.mark.slow
@pytest.mark.parametrize("is_neighbour", [False, True])
def test_unresponsive_addresses_that_a_peer_registers_get_few_packets(is_neighbour: bool) -> None:
    """A peer can register any port of its public address, and any private address."""
    lab = create_lab(0.02)
    liar = lab.add_host(2, nat="change")
    alice = add_neighbour(lab, liar, 1) if is_neighbour else lab.add_host(1, nat="keep")
    lab.start()
    liar.power_off()
    sent = lab.network.capture()
    for _ in range(500):
        alice.app.ping(liar.eid)
    lab.run(120)
    datagrams = [datagram for _, sender, datagram in sent if sender is alice]
    lookups = sum(datagram.kind == "ctl.data.request" for datagram in datagrams)
    limit = 6 * (lookups - alice.counter("lookup_repeated"))
    packets_to = Counter(datagram.destination.address for datagram in datagrams)
    assert 0 < packets_to[nat_of(liar).address] <= limit <= 150
    if is_neighbour:
        assert 0 < packets_to[liar.address] <= limit
    else:
        assert packets_to[liar.address] == 0


def test_a_relay_gives_no_access_to_a_peer_that_was_not_notified() -> None:
    """The intruder even knows the target's key and relay address."""
    lab, intruder, target = start_with_tunnel(0.02, "symmetric", "symmetric")
    [server] = lab.servers
    assert target.app.received
    lab.run(20)
    lab.network.faults.append(Fault("ctl.data.push", count=ALWAYS))
    target.call(target.agent.forget, intruder.eid)
    target.app.received.clear()
    relayed = server.relayed
    # The pings use the old session at first, and later early packets and new handshakes.
    intruder.app.ping_every(1.0, target.eid, 30)
    lab.run(30)
    assert server.relayed > relayed
    assert not target.app.received
