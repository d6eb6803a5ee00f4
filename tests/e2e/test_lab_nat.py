"""The lab's NATs and firewalls, without daemons: ports as others see them, and what comes in."""

import socket
from collections.abc import Iterator

import pytest

from support.lab import bare_underlay
from support.netns import Namespace
from wgmap_chaos.lab import topology
from wgmap_chaos.lab.netem import Quality
from wgmap_chaos.lab.topology import Agent, Nat, NatGroup, Topology
from wgmap_chaos.lab.underlay import Underlay

pytestmark = [pytest.mark.netns, pytest.mark.slow]
PORT = 51820
SILENCE_S = 0.2
GROUPS = [
    NatGroup(Nat.KEEP, ("a1",)),
    NatGroup(Nat.CHANGE, ("a2",)),
    NatGroup(Nat.SYMMETRIC, ("a3",)),
    NatGroup(Nat.CGNAT, ("a4",)),
    NatGroup(Nat.FIREWALL, ("a5",)),
    NatGroup(Nat.KEEP, ("a6", "a7")),
]


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Topology, Underlay]]:
    plan = topology.plan(tmp_path_factory.mktemp("nat"), 2, 7, GROUPS)
    with bare_underlay(plan) as underlay:
        yield plan, underlay


@pytest.fixture
def plan(made: tuple[Topology, Underlay]) -> Topology:
    return made[0]


def udp(host: topology.Host, port: int = 0, family: int = 0) -> socket.socket:
    """Open a socket on a host's underlay address; 0: the first one, IPv4."""
    with Namespace(host.netns).entered():
        address = host.underlay[family]
        kind = socket.AF_INET if address.version == 4 else socket.AF_INET6
        made = socket.socket(kind, socket.SOCK_DGRAM)
    made.bind((str(address.ip), port))
    made.settimeout(5)
    return made


def hears(receiver: socket.socket) -> bool:
    receiver.settimeout(SILENCE_S)
    try:
        return bool(receiver.recv(100))
    except TimeoutError:
        return False
    finally:
        receiver.settimeout(5)


def seen(plan: Topology, agent: Agent) -> list[tuple[str, int]]:
    """Return the public endpoint of the agent's data port, as each server sees it."""
    found = []
    with udp(agent, PORT) as sender:
        for server in plan.servers:
            with udp(server) as receiver:
                sender.sendto(b"?", receiver.getsockname())
                found.append(receiver.recvfrom(100)[1])
    return found


def test_nats_keep_the_port_or_change_it_once_or_for_each_destination(plan: Topology) -> None:
    keeps, changes, symmetric, cgnat, firewall, *_ = plan.agents
    assert seen(plan, keeps) == [("192.0.2.11", PORT)] * 2
    assert seen(plan, cgnat) == [("192.0.2.14", PORT)] * 2
    assert seen(plan, firewall) == [("192.0.2.15", PORT)] * 2
    one, other = seen(plan, changes)
    assert one == other
    assert (one[0], one[1] == PORT) == ("192.0.2.12", False)
    one, other = seen(plan, symmetric)
    assert one[0] == other[0] == "192.0.2.13"
    assert one[1] != other[1]


def test_only_one_of_two_hosts_behind_a_nat_keeps_its_source_port(plan: Topology) -> None:
    one, other = plan.agents[5:]
    with udp(one, PORT) as left, udp(other, PORT) as right, udp(plan.servers[0]) as server:
        left.sendto(b"?", server.getsockname())
        assert server.recvfrom(100)[1] == ("192.0.2.16", PORT)
        right.sendto(b"?", server.getsockname())
        address, port = server.recvfrom(100)[1]
        assert (address, port == PORT) == ("192.0.2.16", False)


def test_nats_and_firewalls_admit_only_replies(plan: Topology) -> None:
    for agent in plan.agents:
        for family in range(len(agent.underlay)):
            with udp(agent, PORT, family) as host, udp(plan.servers[0], family=family) as server:
                host.sendto(b"?", server.getsockname())
                outside = server.recvfrom(100)[1]
                with udp(plan.servers[0], family=family) as other:
                    other.sendto(b"new", outside)
                    assert not hears(host), agent.name
                server.sendto(b"!", outside)
                assert host.recv(100) == b"!"


def test_two_hosts_that_send_to_each_other_punch_holes_in_their_nats(plan: Topology) -> None:
    one, other = plan.agents[0], plan.agents[4]
    with udp(one, PORT) as left, udp(other, PORT) as right:
        left.sendto(b"opens", ("192.0.2.15", PORT))
        assert not hears(right)
        right.sendto(b"arrives", ("192.0.2.11", PORT))
        assert left.recvfrom(100) == (b"arrives", ("192.0.2.15", PORT))


def test_hosts_behind_one_nat_reach_each_other_at_their_private_addresses(plan: Topology) -> None:
    one, other = plan.agents[5:]
    with udp(one, PORT) as left, udp(other, PORT) as right:
        left.sendto(b"?", right.getsockname())
        assert right.recvfrom(100) == (b"?", ("192.168.1.16", PORT))


def test_delay_and_loss_apply_behind_a_nat(made: tuple[Topology, Underlay]) -> None:
    plan, underlay = made
    try:
        underlay.set(Quality(loss_percent=100))
        with udp(plan.agents[0]) as host, udp(plan.servers[0]) as server:
            host.sendto(b"?", server.getsockname())
            assert not hears(server)
            underlay.set(Quality(delay_ms=1))
            host.sendto(b"?", server.getsockname())
            assert server.recv(100) == b"?"
    finally:
        underlay.set(Quality())
