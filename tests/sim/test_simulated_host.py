"""The simulated host of chaos and benchmarks: it loads the servers as whole agents do.

Two labs with the real responders live through the same story. One has agents with their data plane,
and the other simulated hosts. Each server counts what is sent to it, also while it is dead.
"""

from collections import Counter
from collections.abc import Callable
from functools import cache, partial
from ipaddress import IPv4Address
from statistics import mean

import pytest

from support.sim.agents.cluster import Responder
from support.sim.agents.crowd import SimulatedCrowd
from support.sim.agents.host import OVERLAY
from support.sim.agents.lab import Lab
from support.sim.agents.network import Datagram
from support.sim.agents.wireguard import Message
from wgmap.lisp import codec
from wgmap.lisp.messages import MapRequest
from wgmap_agent.core.control.checks import Checks
from wgmap_agent.core.control.retries import RetrySchedule
from wgmap_agent.core.nonces import Purpose, purpose_of
from wgmap_agent.core.prefixes import is_inside
from wgmap_chaos.crowd.events import Acknowledgement, Answer, number_in
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.crowd.identity import EndpointKind

HOSTS = 24
DELAY_S = 0.005  # A hedged lookup is then much earlier than a repeated one.
PHASE_S = 200  # Within this time, even an idle host notices a server's death and subscribes again.
TRAFFIC_INTERVAL_S = 20.0  # It keeps a data tunnel's session alive.
TOLERANCE = 0.25
MIN_COUNT = 2 * HOSTS  # Chance alone would make smaller counts differ by more.
KINDS = {
    codec.TYPE_MAP_REGISTER: "registrations",
    codec.TYPE_MAP_NOTIFY_ACK: "acknowledgements",
    15: "checks and reports",
}


def underlay_of(index: int) -> tuple[IPv4Address, IPv4Address]:
    return IPv4Address("198.18.0.1") + index, IPv4Address("198.19.0.1") + index


class Agents:
    """Whole agents, whose applications keep talking to each peer that they have contacted."""

    def __init__(self, lab: Lab) -> None:
        self._hosts = [lab.add_host(1 + index, underlay_of(index)[0]) for index in range(HOSTS)]

    def start(self, index: int) -> None:
        self._hosts[index].start()

    def contact(self, index: int, peer: int) -> None:
        self._hosts[index].app.ping_every(TRAFFIC_INTERVAL_S, self._hosts[peer].eid, 40)

    def move(self, index: int) -> None:
        host = self._hosts[index]
        host.move(next(other for other in underlay_of(index) if other != host.address))


class SimulatedHosts:
    """The same hosts, as a crowd has them."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        crowd = SimulatedCrowd(lab)
        self.hosts = [crowd.add(1 + index, *underlay_of(index)) for index in range(HOSTS)]

    def start(self, index: int) -> None:
        self.hosts[index].start(self._lab.now)

    def contact(self, index: int, peer: int) -> None:
        self.hosts[index].look_up(self._lab.now, self.hosts[peer].identity.eids[0], Purpose.CONTACT)

    def move(self, index: int) -> None:
        self.hosts[index].move(self._lab.now)


class Story:
    """Hosts start, make contacts and move, while the first server lives, dies and returns.

    Attributes:
        counts: The datagrams to the servers, by phase, server and kind. One of these is "all".
        hedge_s: The mean time from the death until a live server has the last of a host's lookups.
    """

    def __init__(self, kind: Callable[[Lab], Agents | SimulatedHosts]) -> None:
        self.counts = Counter[tuple[str, str, str]]()
        self._lab = lab = Lab(delay=DELAY_S, agents=0)
        lab.checks_invariants = False
        self._fleet = kind(lab)
        self._contacted_at: dict[object, float] = {}  # at a live server, by source
        for server in lab.servers:
            server.receive = partial(self._count, server, server.receive)

        self._phase = "start"
        self._for_each_host(60.0, self._fleet.start)
        self._phase = "alive"
        self._for_each_host(PHASE_S / 2, partial(self._contact, (1, 2)))
        self._for_each_host(PHASE_S / 2, self._fleet.move)

        self._phase = "just dead"
        lab.servers[0].die()
        died_at = lab.now
        # Half of the hosts make contacts at once. The others must notice the death by themselves.
        self._contacted_at.clear()
        for index in range(0, HOSTS, 2):
            self._contact((3, 5, 7), index)
        lab.run(30.0)
        self.hedge_s = mean(self._contacted_at.values()) - died_at
        self._phase = "dead"
        lab.run(PHASE_S - 30.0)
        self._for_each_host(30.0, self._fleet.move)

        self._phase = "returned"
        for peer in lab.servers[0].wireguard.peers.values():
            peer.staged.clear()  # The model's dead responder has gone on notifying.
        lab.servers[0].restart()
        lab.servers[0].revive()
        lab.run(PHASE_S / 2)
        self._for_each_host(PHASE_S / 2, partial(self._contact, (4, 6)))

    def _contact(self, distances: tuple[int, ...], index: int) -> None:
        for distance in distances:
            self._fleet.contact(index, (index + distance) % HOSTS)

    def _for_each_host(self, seconds: float, action: Callable[[int], None]) -> None:
        for index in range(HOSTS):
            action(index)
            self._lab.run(seconds / HOSTS)

    def _count(
        self, server: Responder, receive: Callable[[Datagram], None], datagram: Datagram
    ) -> None:
        kind = kind_of(datagram)
        if kind is not None:
            self.counts[self._phase, server.name, "all"] += 1
            self.counts[self._phase, "all", kind] += 1
        if kind == "contacts" and not server.is_dead:
            self._contacted_at[datagram.source] = self._lab.now
        receive(datagram)


def kind_of(datagram: Datagram) -> str | None:
    """Return the kind of a datagram to a server; None for a keepalive or a relayed packet."""
    message = datagram.content
    if not isinstance(message, Message):
        return datagram.kind
    if message.kind != "data":
        return "handshakes"
    if message.payload is None or not isinstance(data := message.payload.content, bytes):
        return None
    if data[0] >> 4 != codec.TYPE_MAP_REQUEST:
        return KINDS[data[0] >> 4]
    request = codec.decode(data)
    assert isinstance(request, MapRequest)
    prefix = request.records[0].eid.prefix
    if not is_inside(prefix, OVERLAY):
        return "pings" if prefix.num_addresses == 1 else "lists"
    return "contacts" if purpose_of(request.nonce) is Purpose.CONTACT else "refreshes"


@cache
def story_of_agents() -> Story:
    return Story(Agents)


def differences() -> dict[object, tuple[float, float]]:
    """Return the figures of agents and of simulated hosts that differ by more than a quarter."""
    real = story_of_agents()
    simulated = Story(SimulatedHosts)
    figures: dict[object, tuple[float, float]] = {"hedge": (real.hedge_s, simulated.hedge_s)}
    for key in sorted(real.counts | simulated.counts):
        counts = real.counts[key], simulated.counts[key]
        if key[2] == "all" or max(counts) >= MIN_COUNT:
            figures[key] = counts
    return {
        key: (expected, found)
        for key, (expected, found) in figures.items()
        if found != pytest.approx(expected, rel=TOLERANCE)
    }


@pytest.mark.drill
def test_simulated_hosts_send_what_agents_send_while_a_server_dies_and_returns() -> None:
    assert differences() == {}


@pytest.mark.slow
def test_the_comparison_notices_hosts_that_send_no_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    story_of_agents()  # The change below must not reach the agents.
    monkeypatch.setattr(Checks, "turn", lambda *_: None)
    assert ("alive", "all", "checks and reports") in differences()


@pytest.mark.slow
def test_the_comparison_notices_hosts_that_do_not_hedge(monkeypatch: pytest.MonkeyPatch) -> None:
    story_of_agents()  # The change below must not reach the agents.
    monkeypatch.setattr(RetrySchedule, "_may_hedge", lambda *_: False)
    assert "hedge" in differences()


def start_pair(lab: Lab) -> tuple[Host, Host]:
    """Return two NUMBERED hosts, which are each other's active peer."""
    crowd = SimulatedCrowd(lab)
    alice, bob = (
        crowd.add(1 + index, *underlay_of(index), kind=EndpointKind.NUMBERED) for index in range(2)
    )
    alice.start(lab.now)
    bob.start(lab.now)
    lab.run(5.0)
    alice.look_up(lab.now, bob.identity.eids[0], Purpose.CONTACT)
    lab.run(5.0)
    return alice, bob


def test_a_host_is_not_subscribed_until_it_has_replaced_the_servers_that_restarted() -> None:
    lab = Lab(delay=DELAY_S, agents=0)
    alice, bob = start_pair(lab)
    former = alice.incarnations
    assert (alice.active_peers, bob.active_peers) == (1, 1)
    assert alice.is_subscribed_at(former)
    for server in lab.servers:
        server.restart()
    lab.wait_until(lambda: set(bob.incarnations.values()).isdisjoint(former.values()), 5.0)
    live = bob.incarnations
    assert not alice.is_subscribed_at(live)
    lab.wait_until(lambda: alice.is_subscribed_at(live) and bob.is_subscribed_at(live), 30.0)
    lab.run(alice.active_s)
    assert (alice.active_peers, bob.active_peers) == (0, 0)


def test_overlapping_calls_each_get_an_answer_with_the_last_registrations_number() -> None:
    lab = Lab(delay=DELAY_S, agents=0)
    alice, bob = start_pair(lab)
    acknowledgements: list[Acknowledgement] = []
    bob.register(lab.now, acknowledgements.append)
    bob.register(lab.now, acknowledgements.append, only="ms2")
    lab.run(1.0)
    assert len(acknowledgements) == 2
    assert (acknowledgements[-1].server, acknowledgements[-1].number) == ("ms2", 3)

    lab.servers[0].die()
    answers: list[Answer] = []
    for only in (None, None, None, "ms1"):
        alice.look_up(lab.now, bob.identity.eids[0], done=answers.append, only=only)
    lab.run(lab.settings.lookup_timeout_s + 1)
    assert [number_in(answer.records) for answer in answers] == [3, 3, 3, 0]
    assert answers[-1].server is None


def test_a_server_that_was_removed_counts_as_silent_in_calls_that_name_it() -> None:
    lab = Lab(delay=DELAY_S, agents=0)
    alice, bob = start_pair(lab)
    [eid] = bob.identity.eids
    lab.remove_server(3)
    lab.wait_until(lambda: "ms3" not in alice.incarnations | bob.incarnations, 5.0)
    answers: list[Answer] = []
    acknowledgements: list[Acknowledgement] = []
    alice.look_up(lab.now, eid, done=answers.append, only="ms3")
    bob.register(lab.now, acknowledgements.append, only="ms3")
    lab.run(lab.settings.lookup_timeout_s + 1)
    assert [answer.server for answer in answers] == [None]
    assert len(acknowledgements) == 1, "another server takes the registration"


def test_a_host_of_a_crowd_that_is_behind_repeats_nothing_while_it_reads() -> None:
    lab = Lab(delay=DELAY_S, agents=0)
    crowd = SimulatedCrowd(lab)
    host = crowd.add(1, *underlay_of(0))
    host.start(lab.now)
    lab.run(5.0)
    host.look_up(lab.now, IPv4Address("10.66.9.1"), Purpose.CONTACT)
    counters = crowd.environment.counters
    sent = counters["messages"]
    # The crowd reads a keepalive late, and the answer is still behind that in its socket.
    host.on_tunnel_datagram(lab.now + 0.5, lab.servers[0].info.control_address, b"")
    assert counters["messages"] == sent
