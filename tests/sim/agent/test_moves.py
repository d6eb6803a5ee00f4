"""Both ends of a tunnel move while a server is dead, or while nothing can be committed."""

import pytest

from support.lanes import slow
from support.sim.agents.host import Host
from support.sim.agents.lab import Lab, start_lab

pytestmark = pytest.mark.pairwise

each_delay = pytest.mark.parametrize("delay", [0.0, 0.02, *slow(0.08)])
MEDIAN_OUTAGE_S = 0.3
MAX_OUTAGE_S = 1.0


def start_with_flow(delay: float, seed: int) -> Lab:
    """Return a lab in which the first host pings the second every 10 ms."""
    lab = start_lab(delay, seed=seed)
    alice, bob = lab.hosts
    lab.time_ping(alice, bob)
    lab.run(3.1 + 0.37 * seed)  # This varies the time until the next device dump.
    alice.app.ping_every(0.01, bob.eid, 2000)
    lab.run(0.4)
    return lab


def move_both(lab: Lab) -> None:
    for host in lab.hosts:
        host.move(f"192.0.2.{90 + host.number}")


def time_next_answer(lab: Lab, host: Host) -> float:
    started_at = lab.now
    answered = len(host.app.answered)
    lab.wait_until(lambda: len(host.app.answered) > answered, 20)
    return lab.now - started_at


@pytest.mark.slow
@each_delay
@pytest.mark.parametrize("dead_server", range(3))
def test_traffic_resumes_when_both_ends_move_while_a_server_is_dead(
    delay: float, dead_server: int
) -> None:
    """An agent that prefers this server has not noticed its death yet."""
    outages = []
    for seed in range(5):
        lab = start_with_flow(delay, seed)
        lab.servers[dead_server].die()
        lab.run(0.3)
        move_both(lab)
        outages.append(time_next_answer(lab, lab.hosts[0]))
        lab.run(5)
        lab.assert_quiet()
    if delay <= 0.02:
        assert sorted(outages)[2] < MEDIAN_OUTAGE_S, outages
    assert max(outages) < MAX_OUTAGE_S + 4 * delay, outages


@pytest.mark.parametrize("dead_server", [0, *slow(1, 2)])
def test_traffic_resumes_when_both_ends_move_and_no_live_server_has_their_subscriptions(
    dead_server: int,
) -> None:
    """Servers have restarted, and the agents have not subscribed again when the third one dies."""
    lab = start_with_flow(0.02, seed=dead_server)
    for server in lab.servers:
        server.lose_subscriptions()
    lab.servers[dead_server].die()
    move_both(lab)
    assert time_next_answer(lab, lab.hosts[0]) < MAX_OUTAGE_S, lab.trace()


@pytest.mark.slow
@each_delay
def test_traffic_resumes_when_both_ends_move_during_a_leader_election(delay: float) -> None:
    """Registrations are repeated until the servers can commit and acknowledge them."""
    election_s = 0.6
    for seed in range(5):
        lab = start_with_flow(delay, seed)
        lab.lose_quorum()
        move_both(lab)
        lab.after(election_s, lab.regain_quorum)
        assert time_next_answer(lab, lab.hosts[0]) < election_s + MAX_OUTAGE_S, lab.trace()
        lab.run(5)
        lab.assert_quiet()


@each_delay
def test_every_server_learns_of_a_move(delay: float) -> None:
    """Each server sends its notifications to the endpoint at which it last saw the agent."""
    lab = start_with_flow(delay, 1)
    alice = lab.hosts[0]
    alice.move("192.0.2.91")
    lab.run(2 * delay + 0.01)
    for server in lab.servers:
        endpoint = server.wireguard.peers[alice.control.key].endpoint
        assert endpoint is not None
        assert endpoint.address == alice.address


@pytest.mark.parametrize("delay", [0.0, 0.02])
def test_simultaneous_moves_recover_as_fast_when_the_old_address_is_removed_later(
    delay: float,
) -> None:
    """Each host adds its new address, and removes the old one a moment later."""
    outages = []
    for has_two_steps in (False, True):
        lab = start_with_flow(delay, 1)
        for host in lab.hosts if has_two_steps else ():
            host.move(host.address, f"192.0.2.{90 + host.number}")
        lab.run(0.01)
        move_both(lab)
        outages.append(time_next_answer(lab, lab.hosts[0]))
    assert outages[1] <= outages[0] + 0.01
