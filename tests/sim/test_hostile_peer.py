"""A peer that does not run our agent, among real agent cores and the real map server logic."""

import ipaddress
import itertools
import math
import os
from collections.abc import Iterable
from dataclasses import dataclass, replace

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from support.lanes import slow
from support.sim.agents.host import DATA_PORT, Host
from support.sim.agents.keys import key_of
from support.sim.agents.lab import Lab
from support.sim.agents.server import server_info
from wgmap.addresses import IPAddress, IPNetwork
from wgmap.lisp.codec import encode
from wgmap.lisp.messages import (
    BEGINS,
    NOTIFIES,
    Eid,
    Locator,
    MapRegister,
    MapRequest,
    Record,
    RequestRecord,
)
from wgmap_agent.core.types import Saved
from wgmap_cluster.state.commands import Done

EXAMPLES = int(os.environ.get("WGMAP_SIM_EXAMPLES", "25"))
WITHDRAWAL_S = 5.0  # from a revocation until a host that hears a server has dropped the peer
HONEST = 1, 2, 3
HOSTILE = 50
NEWCOMER = 200  # gets the hostile peer's address after the revocation
SERVER_KEY = server_info(1).control_key
OWN_ENDPOINT = "192.0.2.66"
ADDRESS = "10.66.200.1/32"
SUBNET = "10.66.128.0/17"
AROUND_THE_HONEST = "10.66.0.0/17"


@dataclass(frozen=True)
class Registration:
    """The choices that a peer has in a Map-Register."""

    prefixes: tuple[str, ...] = (ADDRESS,)
    key: bytes = key_of(HOSTILE).public
    priority: int = 1
    ttl_minutes: int = 60
    endpoint: str = OWN_ENDPOINT
    endpoints: int = 1


class Fleet:
    """Three honest hosts, and a hostile peer. The methods are the steps of a scenario."""

    def __init__(self, delay_s: float = 0.0, servers: int = 1) -> None:
        # A relay would make every registration usable, whatever its endpoints are.
        self.lab = Lab(delay=delay_s, agents=0, servers=servers, has_relays=False)
        self.hosts = {number: self.lab.start_host(number) for number in HONEST}
        self._control = self.lab.enrol(HOSTILE, ADDRESS, SUBNET, AROUND_THE_HONEST)
        self._counter = itertools.count(1)
        self.wait(1.0)

    def register(self, choices: Registration) -> None:
        address = ipaddress.ip_address(choices.endpoint)
        locators = tuple(
            Locator(address, DATA_PORT + offset, choices.key, priority=choices.priority)
            for offset in range(choices.endpoints)
        )
        records = tuple(
            Record(Eid(ipaddress.ip_network(prefix)), locators, choices.ttl_minutes)
            for prefix in choices.prefixes
        )
        register = encode(MapRegister(next(self._counter), records))
        self.lab.servers[0].on_lisp(self._control, register)
        self.wait(0.25)

    def look_up(self, victim: int, server: int = 0, wait_s: float = 0.25) -> None:
        """Have the server notify an honest host of the hostile peer."""
        asked = RequestRecord(Eid(self.hosts[victim].prefixes[0]))
        nonce = NOTIFIES | BEGINS | next(self._counter)
        request = encode(MapRequest(nonce, (self._control,), (asked,)))
        self.lab.servers[server].on_lisp(self._control, request)
        self.wait(wait_s)

    def ping(self, sender: int, address: str) -> None:
        self.hosts[sender].app.ping(ipaddress.ip_address(address))
        self.wait(0.25)

    def rotate(self, number: int) -> None:
        self.hosts[number].rotate(300 + next(self._counter))
        self.wait(0.25)

    def disconnect(self, number: int) -> None:
        """Stop an agent; its device keeps its peers."""
        self.hosts[number].stop()

    def reconnect(self, number: int) -> None:
        self.hosts[number].start()
        self.wait(0.25)

    def restart_responder(self) -> None:
        self.lab.servers[0].restart()

    def set_prefixes(self, prefixes: Iterable[str]) -> None:
        """Change the hostile peer's enrolment, as an operator would."""
        assert isinstance(self.lab.set_prefixes(HOSTILE, *prefixes), Done)

    def wait(self, seconds: float) -> None:
        self.lab.run(seconds)

    def is_answered(self, sender: Host, address: IPAddress) -> bool:
        number = sender.app.ping(address)
        self.wait(0.5)
        return number in sender.app.answered

    def allowed_ips(self, number: int) -> dict[bytes, set[IPNetwork]]:
        """Return the peers on a host's data device."""
        peers = self.hosts[number].data.peers
        return {key: set(peer.allowed_ips) for key, peer in peers.items()}


honest = st.sampled_from(HONEST)
subnets = st.builds(
    lambda third, length: str(ipaddress.ip_network((f"10.66.{third}.1", length), strict=False)),
    st.sampled_from((0, 4, 128, 200, 201)),
    st.sampled_from((17, 22, 24, 32)),
)
many_hosts = st.builds(
    lambda third: [f"10.66.{third}.{fourth}/32" for fourth in range(64)], st.integers(200, 203)
)
registrations = st.builds(
    Registration,
    (st.lists(subnets, min_size=1, max_size=3, unique=True) | many_hosts).map(tuple),
    # Besides its own keys: those that honest hosts have or had, the server's, and invalid ones.
    st.sampled_from(
        [key_of(number).public for number in (HOSTILE, HOSTILE + 1, NEWCOMER, *HONEST)]
        + [SERVER_KEY, bytes(32), b"\1" + bytes(31)]
    ),
    st.sampled_from((1, 1, 255)),
    st.sampled_from((60, 1, 0, 44_640)),
    st.sampled_from((OWN_ENDPOINT, "192.0.2.11", "192.0.2.12")),  # also those of honest hosts
    st.sampled_from((1, 8)),
)
steps = st.one_of(
    st.tuples(st.just(Fleet.register), registrations),
    st.tuples(st.just(Fleet.look_up), honest),
    st.tuples(st.just(Fleet.ping), honest, st.sampled_from(("10.66.200.1", "10.66.4.1"))),
    st.tuples(st.just(Fleet.ping), honest, honest.map("10.66.{}.1".format)),
    st.tuples(st.sampled_from((Fleet.rotate, Fleet.disconnect, Fleet.reconnect)), honest),
    st.tuples(st.just(Fleet.set_prefixes), st.sets(st.sampled_from((ADDRESS, SUBNET)), min_size=1)),
    st.tuples(st.just(Fleet.restart_responder)),
    st.tuples(st.just(Fleet.wait), st.sampled_from((2.0, 20.0))),
)


@pytest.mark.slow
@pytest.mark.parametrize("delay_s", [0.02, *slow(0.0)])
@settings(max_examples=EXAMPLES, derandomize=True, deadline=None)
@given(plan=st.lists(steps, max_size=12))
@example(plan=[(Fleet.register, Registration(key=key_of(HOSTILE + 1).public, priority=255))])
@example(plan=[(Fleet.register, Registration(key=SERVER_KEY))])
@example(plan=[(Fleet.register, Registration(key=key_of(NEWCOMER).public))])
@example(
    plan=[
        (Fleet.disconnect, 1),
        (Fleet.set_prefixes, [SUBNET]),
        (Fleet.register, Registration(("10.66.201.0/24",), key_of(HOSTILE + 1).public)),
    ]
)
def test_a_revocation_removes_only_the_hostile_peer_regardless_of_its_registrations(
    delay_s: float,
    plan: list[tuple],
) -> None:
    fleet = Fleet(delay_s)
    fleet.register(Registration())
    for number in HONEST:
        fleet.look_up(number)
        assert key_of(HOSTILE).public in fleet.allowed_ips(number)
    for step, *arguments in plan:
        step(fleet, *arguments)

    fleet.lab.revoke(HOSTILE)
    for number, host in fleet.hosts.items():
        if not host.is_running:
            fleet.reconnect(number)
    fleet.wait(10.0)

    for number in HONEST:
        prefixes = set().union(*fleet.allowed_ips(number).values())
        assert prefixes <= {host.prefixes[0] for host in fleet.hosts.values()}
    fleet.hosts[NEWCOMER] = fleet.lab.start_host(NEWCOMER)
    fleet.wait(30.0)  # agents look their peers and the servers up again after a restart
    for sender, receiver in itertools.permutations(fleet.hosts.values(), 2):
        assert fleet.is_answered(sender, receiver.eid), f"{sender.eid} to {receiver.eid}"
    for number, host in fleet.hosts.items():
        others = [other for other in fleet.hosts.values() if other is not host]
        expected = {other.data.key: set(other.prefixes) for other in others}
        assert fleet.allowed_ips(number) == expected
        assert not host.counter("server_list_rejected")
        host.start()  # A starting agent looks up the list of servers.
    fleet.wait(1.5)
    for host in fleet.hosts.values():
        assert host.counter("mapping_refreshed")
        assert not host.counter("server_list_rejected")


@pytest.mark.parametrize("delay_s", [0.02, *slow(0.0)])
def test_a_flood_from_a_peer_does_not_hold_back_its_revocation(delay_s: float) -> None:
    """The agent needs half a second for a large notification, as with a few percent of a core."""
    fleet = Fleet(delay_s, servers=3)
    fleet.hosts[1].server_byte_cost_s = 1e-4
    for third in range(200, 216):
        prefixes = tuple(f"10.66.{third}.{fourth}/32" for fourth in range(64))
        fleet.register(Registration(prefixes))
        for server in range(3):
            fleet.look_up(1, server, wait_s=0.05)
    assert fleet.hosts[1].counter("datagram_repeated"), "the agent is behind"
    assert fleet.allowed_ips(1)
    fleet.lab.revoke(HOSTILE)
    fleet.lab.wait_until(lambda: not fleet.allowed_ips(1), WITHDRAWAL_S)
    for _ in range(20):  # The older notifications are read only now.
        fleet.wait(0.5)
        assert not fleet.allowed_ips(1)


def test_prefixes_that_a_peer_gave_up_do_not_pile_up() -> None:
    fleet = Fleet()
    for third in range(200, 210):
        prefixes = tuple(f"10.66.{third}.{fourth}/32" for fourth in range(64))
        fleet.register(Registration(prefixes))
        fleet.look_up(1)
        fleet.register(Registration(tuple(prefix.replace(".2", ".1", 1) for prefix in prefixes)))
    fleet.register(Registration())
    fleet.wait(2.0)
    assert fleet.allowed_ips(1) == {key_of(HOSTILE).public: {ipaddress.ip_network(ADDRESS)}}


def test_a_peer_cannot_keep_a_prefix_by_registering_records_that_agents_reject() -> None:
    fleet = Fleet()
    fleet.register(Registration((ADDRESS, "10.66.201.0/24")))
    fleet.look_up(1)
    assert fleet.allowed_ips(1)
    fleet.register(Registration(priority=255))
    assert fleet.allowed_ips(1) == {}


def test_registering_another_hosts_former_key_does_not_hijack_its_tunnel() -> None:
    fleet = Fleet()
    victim = fleet.hosts[1]
    observer = fleet.hosts[2]
    assert fleet.is_answered(observer, victim.eid)
    former_key = victim.data.key
    observer.is_connected = False  # It misses the rotation.
    fleet.rotate(1)
    fleet.register(Registration(key=former_key))
    observer.is_connected = True
    fleet.look_up(2)
    assert not any(len(prefixes) > 1 for prefixes in fleet.allowed_ips(2).values())
    fleet.lab.revoke(HOSTILE)
    fleet.wait(2.0)
    assert fleet.is_answered(observer, victim.eid)


def test_a_covering_prefix_does_not_attract_the_packets_of_an_unregistered_host() -> None:
    fleet = Fleet()
    fleet.lab.enrol(4, "10.66.4.1/32")  # it never registers
    fleet.register(Registration((AROUND_THE_HONEST,)))
    fleet.ping(1, "10.66.4.1")
    assert (fleet.allowed_ips(1), fleet.hosts[1].app.errors) == ({}, 1)

    def is_sent_to_the_hostile_peer(address: str) -> bool:
        prefixes = fleet.allowed_ips(1)[key_of(HOSTILE).public]
        return any(ipaddress.ip_address(address) in prefix for prefix in prefixes)

    fleet.ping(1, "10.66.5.1")
    assert is_sent_to_the_hostile_peer("10.66.5.1")
    assert not is_sent_to_the_hostile_peer("10.66.4.1")
    fleet.lab.enrol(5, "10.66.5.1/32")
    fleet.wait(0.5)
    assert not is_sent_to_the_hostile_peer("10.66.5.1")


def test_a_peer_cannot_choose_a_ttl_above_an_hour() -> None:
    fleet = Fleet()
    fleet.register(replace(Registration(), ttl_minutes=44_640))
    assert {mapping.ttl_minutes for mapping in fleet.lab.state.mappings.values()} == {60}


def test_an_idle_agent_is_subscribed_again_soon_after_a_responder_restarts() -> None:
    fleet = Fleet()
    fleet.register(Registration())
    fleet.hosts[1].app.ping(fleet.hosts[2].eid)
    fleet.wait(30.0)
    fleet.restart_responder()
    fleet.wait(6.0)  # its next registration is minutes away
    mover = fleet.hosts[2]
    mover.data.is_dead = True  # Otherwise its packets would reveal its new address.
    mover.move("192.0.2.99")
    fleet.wait(0.5)
    assert fleet.hosts[1].data.peers[mover.data_key].endpoint == mover.endpoint


# --------------------------------------------------------------------- a server without a quorum

CUT_OFF = 2
LOST_SUBNET = "10.66.201.0/24"


def with_two_prefixes() -> Fleet:
    """Return three servers, and a hostile peer that has registered an address and a subnet."""
    fleet = Fleet(0.002, servers=3)
    fleet.register(Registration((ADDRESS, LOST_SUBNET)))
    return fleet


def test_a_server_that_is_cut_off_does_not_give_a_peer_a_prefix_back() -> None:
    fleet = with_two_prefixes()
    fleet.lab.servers[CUT_OFF].cut_off()
    fleet.look_up(1)
    fleet.wait(10.0)
    fleet.set_prefixes([ADDRESS])
    for _ in range(20):
        fleet.wait(0.5)
        fleet.look_up(1, CUT_OFF, wait_s=0.003)  # before any lookup of the victim is answered
        assert fleet.allowed_ips(1) == {key_of(HOSTILE).public: {ipaddress.ip_network(ADDRESS)}}


def test_a_server_that_is_cut_off_lets_a_revoked_peer_in_only_once() -> None:
    fleet = with_two_prefixes()
    fleet.lab.servers[CUT_OFF].cut_off()
    fleet.lab.revoke(HOSTILE)
    fleet.wait(2.0)
    fleet.hosts[1].saved = Saved()  # it has forgotten the revocation
    fleet.hosts[1].reboot()
    fleet.wait(10.0)
    has_tunnel = []
    for _ in range(200):
        fleet.look_up(1, CUT_OFF, wait_s=0.003)
        has_tunnel.append(bool(fleet.allowed_ips(1)))
        fleet.wait(0.02)
    assert has_tunnel[0], "without a quorum, peers must still be able to meet"
    assert not any(has_tunnel[10:])


def test_a_change_that_was_sent_without_a_lease_is_confirmed_later() -> None:
    fleet = Fleet(0.002, servers=3)
    router = fleet.lab.start_host(4, LOST_SUBNET)
    fleet.wait(30.0)
    assert fleet.is_answered(fleet.hosts[1], router.eid)
    fleet.wait(30.0)
    for responder in fleet.lab.servers:
        responder.set_lease(0.0)
    fleet.lab.set_prefixes(4, "10.66.4.1/32")
    fleet.wait(0.5)
    for responder in fleet.lab.servers:
        responder.set_lease(math.inf)
    fleet.wait(30.0)
    assert fleet.allowed_ips(1) == {router.data.key: {router.prefixes[0]}}


@pytest.mark.parametrize("cut_off", range(3))
def test_an_agent_subscribes_at_the_two_servers_that_have_a_quorum(cut_off: int) -> None:
    fleet = Fleet(0.002, servers=3)
    fleet.wait(40.0)
    fleet.lab.servers[cut_off].cut_off()
    before = fleet.hosts[1].counter("mapping_refreshed")
    assert fleet.is_answered(fleet.hosts[1], fleet.hosts[2].eid)
    fleet.wait(310.0)
    counters = fleet.hosts[1].status().counters
    assert counters["now.peers_subscriptions_0"] == counters["now.peers_subscriptions_1"] == 0
    assert counters["mapping_refreshed"] - before <= 4
