"""Paths are measured: the relay as the last resort, path MTUs, and peers that cannot be reached."""

import pytest

from support.sim.agents.lab import start_lab
from support.sim.agents.network import ALWAYS, Fault

pytestmark = pytest.mark.pairwise

each_delay = pytest.mark.parametrize("delay", [0.0, 0.02])
each_order = pytest.mark.parametrize("reverse", [False, True])


@each_delay
@each_order
def test_public_hosts_without_a_direct_path_use_the_relay(delay: float, reverse: bool) -> None:
    lab = start_lab(delay)
    alice, bob = reversed(lab.hosts) if reverse else lab.hosts
    lab.network.block(alice.address, bob.address)
    assert lab.time_ping(alice, bob) < 2.5, lab.trace()
    lab.run(4)
    assert lab.is_up(), lab.trace()
    assert [peer.path for host in lab.hosts for peer in host.status().peers] == ["relay"] * 2
    assert not alice.status().problems


@each_delay
@pytest.mark.parametrize(("path_mtu", "expected"), [(1500, 1420), (1440, 1376), (1345, 1280)])
def test_path_mtu_discovery_lets_large_packets_cross_an_mtu_black_hole(
    delay: float, path_mtu: int, expected: int
) -> None:
    lab = start_lab(delay)
    alice, bob = lab.hosts
    lab.network.set_mtu(alice, bob, path_mtu)
    lab.time_ping(alice, bob)
    lab.run(1)
    assert alice.kernel.mtu_for(bob.eid) == expected
    assert bob.kernel.mtu_for(alice.eid) == 1420, "each direction has its own MTU"
    assert lab.time_answer(alice, [alice.app.ping(bob.eid, size=expected)]) < 0.1


@pytest.mark.slow
@each_delay
def test_an_unreachable_peer_is_a_problem_until_it_answers(delay: float) -> None:
    lab = start_lab(delay)
    alice, bob = lab.hosts
    bob.stop()
    alice.app.ping_every(1.0, bob.eid, 120)
    lab.run(4)
    for _ in range(110):  # The tunnel times out meanwhile, and is set up again.
        [problem] = alice.status().problems
        assert problem.peer is not None
        assert "its agent is stopped" in problem.fix
        lab.run(1)
    bob.start()
    lab.wait_until(lab.is_up, 10)
    assert not alice.status().problems


def test_an_outage_does_not_inflate_the_measured_rtt_to_a_peer() -> None:
    lab = start_lab(0.02)
    alice, bob = lab.hosts
    bob.stop()
    alice.app.ping(bob.eid)
    lab.run(30)
    lab.network.faults.append(Fault("data.init", count=ALWAYS))
    bob.start()
    lab.wait_until(lambda: alice.app.answered, 10)
    tunnel = alice.agent._tunnels.by_address(bob.eid)
    assert tunnel is not None
    assert tunnel.rtt is not None
    assert tunnel.rtt < 1.0
