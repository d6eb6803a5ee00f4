"""Hosts behind NATs: the first reply, the path that is found, and changes."""

import itertools
from collections import Counter

import pytest

from support.core_net import Host
from support.lanes import slow
from support.nat_net import SERVER_AT, SERVER_KEY, NatNet, Router
from wgmap.addresses import Endpoint
from wgmap.protocol import nat_probe
from wgmap_agent.core.tunnel import Phase

KINDS = ("none", "keep", "change", "symmetric", "cgnat", "firewall")
PEERS = ("none", "change", "symmetric", "firewall")
EASY = {"none", "keep", "change", "cgnat", "firewall"}


def best(*kinds: str) -> str:
    return "direct" if {*kinds} <= EASY or "none" in kinds else "relay"


def path(one: Host, other: Host) -> str:
    status = one.agent.peer(one.net.now, other.eid)
    assert status is not None
    return status.path


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.0, 0.02])
@pytest.mark.parametrize("kinds", [*itertools.product(KINDS, KINDS)], ids="-".join)
def test_every_pair_talks(kinds: tuple[str, str], delay: float) -> None:
    """Directly where the NATs allow it, by the first packet, and none is lost."""
    net = NatNet(delay)
    one, other = net.host(1, kinds[0]), net.host(2, kinds[1])
    net.run(5)
    began = net.now
    for number in range(10):
        one.send(other.eid, number=number)
        net.run(0.02)
    net.run(2)
    assert sorted(one.answered) == list(range(10))
    assert path(one, other) == path(other, one) == best(*kinds)
    assert one.phase(other) is other.phase(one) is Phase.UP
    ways = 4 if {*kinds} <= EASY else 5 if best(*kinds) == "direct" else 6
    if kinds == ("symmetric", "firewall"):  # only the destination knows a relay address at first
        ways = 8
    assert one.answered[0] - began < ways * delay + 0.01
    net.run(300)
    one.send(other.eid, number=99)
    net.run(1)
    assert 99 in one.answered


def talking(net: NatNet, *kinds: str, early: bool = True) -> tuple[Host, Host]:
    """Make two hosts that have a tunnel."""
    one, other = (net.host(number, kind, early=early) for number, kind in enumerate(kinds, 1))
    net.run(5)
    one.send(other.eid)
    net.run(5)
    assert one.phase(other) is Phase.UP
    return one, other


def gap(net: NatNet, one: Host, other: Host, seconds: float, wait: float = 0.05) -> float:
    """Send pings all the time; return the longest time without an answer."""
    began, first = net.now, int(1000 * net.now)
    for number in range(int(seconds / wait)):
        one.send(other.eid, number=first + number)
        net.run(wait)
    times = sorted(at for number, at in one.answered.items() if number >= first)
    return max(b - a for a, b in itertools.pairwise([began, *times, net.now]))


def router_of(net: NatNet, host: Host) -> Router:
    return net.routers[host.address]


def handshake(one: Host, other: Host) -> float | None:
    return one.wg.peers[other.wg.key].handshake


@pytest.mark.parametrize("peer", PEERS)
@pytest.mark.parametrize("kind", ["keep", "change", "symmetric"])
@pytest.mark.parametrize("address", [None, "198.51.100.200"])
@pytest.mark.parametrize("role", ["answers", *slow("sends")])
def test_a_nat_that_restarts_costs_seconds(
    kind: str, peer: str, address: str | None, role: str
) -> None:
    net = NatNet(0.02)
    one, other = talking(net, kind, peer)
    before = handshake(one, other)
    net.after(2, router_of(net, one).restart, address)
    sender, receiver = (one, other) if role == "sends" else (other, one)
    assert gap(net, sender, receiver, 7) < 4
    assert path(one, other) == path(other, one) == best(kind, peer)
    assert handshake(one, other) == before


@pytest.mark.parametrize("delay", [0.02, *slow(0.0)])
@pytest.mark.parametrize("peer", PEERS)
@pytest.mark.parametrize("away", PEERS)
@pytest.mark.parametrize("is_double", [False, True], ids=["alone", "double jump"])
def test_a_host_that_leaves_home_and_returns_is_back_in_a_second(
    away: str, peer: str, delay: float, is_double: bool
) -> None:
    net = NatNet(delay)
    one, other = talking(net, "keep", peer)
    before = handshake(one, other)
    for number, kind in ((3, away), (1, "keep")):
        one.move(net.network(number, kind))
        if is_double:
            other.move(net.network(number + 1, peer))
        assert gap(net, one, other, 3) < 1
        assert path(one, other) == path(other, one) == best(kind, peer)
    assert handshake(one, other) == before


def test_two_behind_one_nat_use_their_own_addresses() -> None:
    net = NatNet(0.02)
    home = Router("keep", net.host(9).address)
    one, other = (net.behind(home, number, f"192.168.1.{number}") for number in (1, 2))
    net.run(5)
    began = net.now
    one.send(other.eid, number=1)
    net.run(5)
    assert one.answered[1] - began < 0.05
    assert one.wg.peers[other.wg.key].endpoint == other.endpoint
    assert net.relayed <= 4


def test_a_relay_is_left_as_soon_as_there_is_a_direct_path() -> None:
    net = NatNet(0.02)
    one, other = talking(net, "symmetric", "keep")
    assert path(one, other) == "relay"
    router_of(net, one).kind = "keep"
    assert gap(net, one, other, 40, wait=0.005) < 0.2
    assert path(one, other) == path(other, one) == "direct", "packets on the way change nothing"


@pytest.mark.parametrize("delay", [0.0, 0.02])
def test_a_move_back_to_the_relay_that_was_just_left(delay: float) -> None:
    net = NatNet(delay)
    one, other = talking(net, "symmetric", "change")
    router_of(net, one).kind = "keep"
    while "relay" in {path(one, other), path(other, one)}:
        assert net.now < 120, "no direct path is found"
        gap(net, one, other, 0.1)
    one.move(net.network(3, "symmetric"))
    assert gap(net, one, other, 6) < 1.0


@pytest.mark.parametrize("delay", [0.0, 0.02])
def test_a_search_after_a_move_is_repeated(delay: float) -> None:
    net = NatNet(delay)
    one, other = talking(net, "keep", "change")
    net.relays = False
    net.after(0.25, setattr, net, "relays", True)
    one.move(net.network(3, "symmetric"))
    assert gap(net, one, other, 6) < 1.0


def test_without_early_packets_the_path_is_found_as_well() -> None:
    net = NatNet(0.02)
    one, other = talking(net, "keep", "change", early=False)
    assert path(one, other) == path(other, one) == "direct"
    assert 0 in one.answered


def test_hosts_with_addresses_of_their_own_send_no_more_than_before() -> None:
    net = NatNet(0.02)
    one, other = talking(net, "none", "none")
    assert {to for to, *_ in net.sent} == {one.endpoint, other.endpoint}, "no probe, no relay"
    net.run(20)
    net.sent.clear()
    asked = net.server.asked
    one.send(other.eid)
    net.run(60)
    # The ping, its reply, and the keepalive with which WireGuard itself confirms the reply.
    assert [kind for _, kind, _ in net.sent] == ["wireguard"] * 3
    former = one.endpoint  # it looks for a clone there
    one.move("192.0.2.77")
    net.run(5)
    assert {kind for to, kind, _ in net.sent if to != former} == {"wireguard"}
    assert net.server.asked == asked


def test_behind_a_nat_the_way_stays_open() -> None:
    """A minute of silence is more than many NATs keep."""
    net = NatNet(0.02)
    one, other = talking(net, "change", "none")
    router = router_of(net, one)
    for _ in range(40):
        net.run(15)
        sent_to = {to for _, to in router.open}
        assert other.endpoint in sent_to or one.phase(other) is not Phase.UP
        router.open.clear()
        net.run(15)


def test_in_another_network_without_an_answer_the_former_outside_address_is_no_more() -> None:
    net = NatNet(0.02)
    one = net.host(1, "change")
    net.run(5)
    assert one.agent._common.outside is not None
    net.routers.clear()
    net.server.dead = True
    one.move("192.168.77.2")
    net.run(1)
    assert one.agent._common.outside is None


def test_status_says_that_udp_is_blocked_until_a_server_answers() -> None:
    net = NatNet(0.02)
    net.server.dead = True
    one = net.host(1, "keep")
    net.run(5)
    assert not one.agent.status(net.now).problems
    net.run(10)
    [problem] = one.agent.status(net.now).problems
    assert problem.what == "no map server answers at 192.0.2.1:51822 (UDP)"
    assert "control_port = 443" in problem.fix
    net.server.dead = False
    net.run(40)
    assert not one.agent.status(net.now).problems


def test_the_first_answer_to_a_probe_counts_on_a_slow_link() -> None:
    net = NatNet(0.12)
    one = net.host(1, "change")
    net.run(0.25)
    assert one.agent._common.outside is not None


def test_a_forged_answer_to_a_probe_changes_nothing() -> None:
    net = NatNet(0.02)
    one = net.host(1, "keep")
    [(_, _, (_, real))] = net.sent
    key, victim = nat_probe.mac_key(SERVER_KEY), Endpoint.parse("203.0.113.9:53")
    guessed = nat_probe.probe(key, bytes(nat_probe.NONCE_BYTES))
    for probe, outside in ((guessed, None), (real, victim)):
        one.early(SERVER_AT, nat_probe.answer(key, probe, victim, 0) or b"")
        assert one.agent._common.outside == outside


@pytest.mark.parametrize("is_neighbour", [False, True])
def test_addresses_at_which_nobody_answers_get_few_packets(is_neighbour: bool) -> None:
    """A peer can name any port of its public address, and any private address."""
    net = NatNet(0.02)
    liar = net.host(2, "change")
    home = router_of(net, liar)
    one = net.behind(home, 1, "192.168.2.3") if is_neighbour else net.host(1, "keep")
    net.run(5)
    liar.up, asked = False, net.server.asked
    for number in range(500):
        one.send(liar.eid, number=number)
    net.run(120)
    limit = 6 * (net.server.asked - asked)
    sent = Counter(to.address for to, *_ in net.sent)
    assert 0 < sent[home.address] <= limit < 150
    assert 0 < sent[liar.address] <= limit if is_neighbour else not sent[liar.address]


def test_a_relay_gives_no_access_to_a_peer_that_was_not_notified() -> None:
    """The intruder even has the peer's key and relay address."""
    net = NatNet(0.02)
    intruder, target = talking(net, "symmetric", "symmetric")
    assert target.got
    net.run(20)
    net.late = 1e9  # notifications no longer arrive
    target.event("forget", intruder.eid)
    target.got.clear()
    relayed = net.relayed
    for number in range(30):  # through the session, then as early packets and with handshakes
        intruder.send(target.eid, number=number)
        net.run(1)
    assert net.relayed > relayed
    assert not target.got
