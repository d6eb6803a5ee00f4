"""Real agents and responders, while the prefixes of a group move between its members."""

from ipaddress import ip_address, ip_network
from unittest.mock import ANY, Mock, call

import pytest

from support.builders import groups
from support.sim.agents.host import Host
from support.sim.agents.lab import Lab
from support.sim.agents.network import Fault
from wgmap.identifiers import PeerNumber
from wgmap.protocol.holding import Claim, Heartbeat, encode
from wgmap_agent.core.prefixes import is_within
from wgmap_agent.core.types import ExitChoice
from wgmap_cluster.responder.holders import CLAIM_RATE
from wgmap_cluster.state.commands import Done, Hold, decode
from wgmap_cluster.state.peer_spec import GroupSpec

pytestmark = pytest.mark.pairwise

LAN = ip_network("10.66.200.0/24")
PRINTER = ip_address("10.66.200.7")
GROUP = PeerNumber(1)  # its peer number


class Pair(Lab):
    """The members a1 and a2 of a group, and the client a3. At first a1 holds the group."""

    def __init__(self, *, has_address: bool, delay: float = 0.02, servers: int = 3) -> None:
        super().__init__(delay=delay, agents=0, servers=servers)
        address = groups.FLOATING if has_address else None
        settings = GroupSpec(address.packed if address else b"")
        assert self.apply(groups.add(groups.group("lan", str(LAN), settings=settings))) == Done(1)
        self.first = self.add_host(1)
        self.second = self.add_host(2)
        self.client = self.add_host(3)
        for member in (self.first, self.second):
            self.set_peer(member, group=GROUP)
        self.first.start()
        self.first.set_group_address(has_address=True)
        self.wait_until(lambda: self.holder == "a1", 5)
        self.start()
        self.time_ping(self.first, self.second)
        self.assert_served_by(self.first)
        self._earlier_commands = len(self.driver.log)

    @property
    def holder(self) -> str | None:
        peer = self.state.holder(self.state.peers[GROUP])
        return peer.name if peer else None

    @property
    def writes(self) -> int:
        """The number of attempts to move the prefixes that have reached the log since the start."""
        commands = map(decode, self.driver.log[self._earlier_commands :])
        return sum(isinstance(command, Hold) for command in commands)

    def outage_s(self, limit_s: float = 10.0) -> float:
        """Return the time from now until the client has an answer from the LAN."""
        pings = self.client.app.ping_every(0.05, PRINTER, int(limit_s / 0.05))
        return self.time_answer(self.client, pings, limit_s)

    def assert_served_by(self, member: Host) -> None:
        """Assert that the client reaches the LAN through a member, and later by its up set."""
        for _ in range(2):
            ping = self.client.app.ping(PRINTER)
            self.time_answer(self.client, [ping], 0.5)
            assert ping in member.app.received, self.trace()
            self.run(1)
        assert LAN in self.client.kernel.up_prefixes

    def problems(self, member: Host) -> str:
        return "; ".join(problem.what for problem in member.status().problems)


@pytest.mark.parametrize("delay", [0.0, 0.02])
@pytest.mark.parametrize("is_dead", [False, True])
def test_traffic_follows_the_floating_address_with_one_log_write(
    delay: float, is_dead: bool
) -> None:
    lab = Pair(has_address=True, delay=delay)
    if is_dead:
        lab.first.power_off()
    else:
        lab.first.set_group_address(has_address=False)
    lab.run(1.5)  # as VRRP does
    lab.second.set_group_address(has_address=True)
    assert lab.outage_s() < 0.3, lab.trace()
    lab.run(30)
    assert (lab.holder, lab.writes) == ("a2", 1)
    assert not lab.problems(lab.second)
    lab.assert_served_by(lab.second)


def test_the_claims_of_many_failovers_reach_all_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    lab = Pair(has_address=True)
    claim = encode(Heartbeat(True, Claim.NEW_ADDRESS))
    spies = [Mock(wraps=server.on_lisp) for server in lab.servers]
    for server, spy in zip(lab.servers, spies, strict=True):
        monkeypatch.setattr(server, "on_lisp", spy)
    for former, successor in [(lab.first, lab.second), (lab.second, lab.first)] * 10:
        former.set_group_address(has_address=False)
        successor.set_group_address(has_address=True)
        lab.run(5)
        assert lab.holder == successor.name
    assert all(call(ANY, claim) in spy.call_args_list for spy in spies)


def test_a_former_holder_and_its_successor_exchange_the_prefixes_in_their_tunnel() -> None:
    lab = Pair(has_address=True)
    assert lab.second.peer(PRINTER) is not None
    lab.second.set_group_address(has_address=True)
    lab.run(0.5)
    lab.first.set_group_address(has_address=False)
    lab.run(0.5)
    assert lab.second.peer(PRINTER) is None
    assert lab.first.peer(PRINTER) == lab.first.peer(lab.second.eid)


@pytest.mark.slow
@pytest.mark.parametrize("keeper", ["a1", "a2"])
def test_a_split_brain_does_not_flap_and_heals_either_way(keeper: str) -> None:
    lab = Pair(has_address=True)
    lab.second.set_group_address(has_address=True)
    lab.run(60)
    assert (lab.holder, lab.writes) == ("a2", 1)
    assert "both this host and a2" in lab.problems(lab.first)
    assert "both this host and a1" in lab.problems(lab.second)
    winner, loser = (lab.first, lab.second) if keeper == "a1" else (lab.second, lab.first)
    loser.set_group_address(has_address=False)
    lab.run(0.3)
    lab.assert_served_by(winner)
    lab.run(30)
    assert (lab.holder, lab.writes) == (keeper, 2 if keeper == "a1" else 1)
    assert not lab.problems(lab.first) + lab.problems(lab.second)


def test_no_member_takes_over_without_the_floating_address() -> None:
    lab = Pair(has_address=True)
    lab.first.power_off()
    lab.run(60)
    assert lab.writes == 0
    assert "no member serves group lan" in lab.problems(lab.second)


@pytest.mark.slow
@pytest.mark.parametrize("servers", [1, 3])
@pytest.mark.parametrize("phase_s", [0.0, 0.3, 0.6, 0.9])
def test_without_an_address_another_member_takes_over_within_5_s_and_keeps_the_prefixes(
    servers: int, phase_s: float
) -> None:
    lab = Pair(has_address=False, servers=servers)
    lab.run(phase_s)
    lab.first.power_off()
    assert 2 < lab.outage_s() < 5, lab.trace()
    lab.first.power_on()
    lab.run(60)
    assert (lab.holder, lab.writes) == ("a2", 1)
    assert not lab.first.saved.is_holder
    lab.assert_served_by(lab.second)


@pytest.mark.slow
@pytest.mark.parametrize(("dead_servers", "limit_s"), [(1, 5), (2, 17)])
def test_a_takeover_without_a_majority_of_the_servers_only_takes_longer(
    dead_servers: int, limit_s: float
) -> None:
    lab = Pair(has_address=False)
    for server in lab.servers[:dead_servers]:
        server.die()
    lab.first.power_off()
    lab.run(limit_s - 4)
    assert lab.holder == "a1"
    lab.wait_until(lambda: lab.holder == "a2", 4)


@pytest.mark.slow
@pytest.mark.parametrize("deaf_servers", [1, 2])
def test_the_holder_stays_while_most_servers_hear_it(deaf_servers: int) -> None:
    lab = Pair(has_address=False)
    for server in lab.servers[:deaf_servers]:
        lab.network.faults.append(
            Fault("ctl.data.heartbeat", source="a1", destination=server.name, count=1000)
        )
    lab.run(60)
    assert (lab.holder, lab.writes) == (("a1", 0) if deaf_servers == 1 else ("a2", 1))


@pytest.mark.slow
def test_restarts_and_outages_of_servers_and_agents_move_nothing() -> None:
    lab = Pair(has_address=False, servers=1)
    (server,) = lab.servers
    for _ in range(5):
        server.restart()
        lab.run(5.3)
        server.die()
        lab.run(10)
        lab.first.start()
        assert lab.first.agent.attachment.held == (LAN,)
        server.revive()
        lab.run(10)
    assert lab.writes == 0
    lab.assert_served_by(lab.first)


@pytest.mark.parametrize("has_address", [False, True])
def test_only_a_member_can_claim_and_only_a_new_address_displaces_a_holder(
    has_address: bool,
) -> None:
    lab = Pair(has_address=has_address)
    server = lab.servers[0].info.control_address
    for host, claim in ((lab.client, Claim.NEW_ADDRESS), (lab.second, Claim.IF_FREE)):
        host.send_lisp(server, encode(Heartbeat(True, claim)))
    lab.run(0.2)
    assert lab.writes == 0
    lab.second.send_lisp(server, encode(Heartbeat(True, Claim.NEW_ADDRESS)))
    lab.run(0.07)  # the way to the server, and a commit
    assert lab.writes == has_address


@pytest.mark.slow
def test_hostile_members_cause_a_limited_rate_of_writes() -> None:
    lab = Pair(has_address=True, delay=0.0, servers=1)
    server = lab.servers[0].info.control_address
    for _ in range(250):
        for member in (lab.second, lab.first):
            member.send_lisp(server, encode(Heartbeat(True, Claim.NEW_ADDRESS)))
            lab.run(0.01)
    rate, burst = CLAIM_RATE
    assert burst < lab.writes <= 2 * (burst + 5 * rate) < 100


def test_internet_traffic_follows_the_failover_of_an_exit_group() -> None:
    lab = Pair(has_address=True)
    web = ip_address("198.51.100.7")
    for member in (lab.first, lab.second):
        lab.make_exit(member)
    lab.client.exit_node = ExitChoice("lan", PRINTER)
    lab.client.start()
    lab.run(5)

    def assert_exit_is(member: Host) -> None:
        ping = lab.client.app.ping(web)
        lab.time_answer(lab.client, [ping], 0.5)
        assert ping in member.app.received
        lab.run(1)
        peers = lab.client.data.peers.values()
        exits = [peer.key for peer in peers if is_within(web, peer.allowed_ips)]
        assert exits == [member.data_key]

    assert_exit_is(lab.first)
    lab.first.power_off()
    lab.second.set_group_address(has_address=True)
    lab.run(0.5)
    assert_exit_is(lab.second)


def test_a_holder_that_is_not_ready_yields_only_to_a_ready_member() -> None:
    lab = Pair(has_address=False)
    lab.second.agent.set_readiness(can_serve=False)
    lab.first.agent.set_readiness(can_serve=False)
    lab.run(20)
    assert lab.writes == 0
    lab.assert_served_by(lab.first)
    lab.second.agent.set_readiness(can_serve=True)
    lab.run(3)
    lab.assert_served_by(lab.second)
    lab.first.agent.set_readiness(can_serve=True)
    lab.run(20)
    assert (lab.holder, lab.writes) == ("a2", 1)
