"""A few seeds of the random scenario, and sequences with which random runs have found faults.

``make test-long SUITE=simulation`` plays more seeds.
"""

import pytest

from support.lanes import drill, slow
from support.sim.agents.lab import Lab, start_lab
from support.sim.agents.network import Fault
from support.sim.scenario.play import play


# The seeds of CI must catch the mutants of this file. A new action changes what each seed plays.
# Multiples of three are signed, and have compromised servers.
# With 3, 7, 11 and so on, each server has two responders.
@pytest.mark.parametrize("seed", [*slow(1, 2, 6, 11), *drill(3, 4, 5)])
def test_once_the_faults_end_exactly_the_allowed_pairs_talk(seed: int) -> None:
    play(seed)


def assert_heals(lab: Lab) -> None:
    alice, bob = lab.hosts
    lab.run(60)
    assert lab.time_outage(alice, bob) < 1.0, lab.trace()
    assert lab.time_outage(bob, alice) < 1.0, lab.trace()
    lab.run(40)
    lab.assert_quiet()


def test_a_session_that_only_the_destination_has_is_replaced() -> None:
    lab = start_lab(0.0, Fault("data.response", count=3))
    alice, bob = lab.hosts
    alice.app.ping_every(0.0, bob.eid, 130)
    lab.run(0.02)
    alice.move("192.0.2.101")
    assert_heals(lab)


def test_a_negative_reply_is_not_believed_after_the_mapping_has_returned() -> None:
    lab = start_lab(0.02)
    alice, bob = lab.hosts
    lab.expire(bob)
    lab.run(0.3)
    alice.app.ping(bob.eid)
    lab.run(0.3)
    bob.start()
    lab.run(1.0)
    alice.app.ping(bob.eid)
    lab.run(0.3)
    alice.call(alice.agent.forget, bob.eid)
    bob.call(bob.agent.forget, alice.eid)
    alice.app.ping(bob.eid)
    assert_heals(lab)


def test_an_agent_may_start_while_the_mapping_of_its_peer_is_withdrawn() -> None:
    lab = start_lab(0.0)
    alice, bob = lab.hosts
    alice.app.ping(bob.eid)
    lab.run(0.0)
    alice.start()
    lab.run(0.0)
    lab.expire(bob)
    lab.run(5)
    bob.reboot()
    assert_heals(lab)
