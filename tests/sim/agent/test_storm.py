"""A fleet that loses a server and gets it back spreads its messages."""

import pytest

from support.agent_sim.storm import simulate

pytestmark = pytest.mark.slow

AGENTS = 60


def test_a_lost_server_and_its_return_are_no_storm() -> None:
    """In no second does a server get a message from nearly every agent."""
    # At rest a lost server is noticed by the handshakes that fail, after two minutes.
    storm = simulate(AGENTS, seconds=200.0)
    _, lost, back = storm.phases
    for phase, servers in ((lost, ("ms2", "ms3")), (back, ("ms1", "ms2", "ms3"))):
        for server in servers:
            assert storm.share(server, phase) < 0.8
    assert storm.peak("ms1", lost) == 0  # what comes to a dead server is no work
