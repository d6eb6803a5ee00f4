"""A fleet that loses a map server and gets it back spreads its messages over time."""

from collections import Counter
from collections.abc import Iterable

import pytest

from support.builders.endpoints import first_endpoint
from support.sim.agents.lab import Lab
from support.sim.agents.network import Datagram
from support.sim.agents.server import ServerHost

AGENTS = 60
PEERS = 3  # of each agent
PHASE_S = 200.0  # Idle agents notice a lost server by failing handshakes, after two minutes.


def causes_work(datagram: Datagram) -> bool:
    """Return whether a datagram is a LISP message or an initiation, rather than a keepalive."""
    return datagram.kind == "ctl.init" or datagram.kind.startswith("ctl.data.")


def run_and_find_peak(lab: Lab, servers: Iterable[ServerHost]) -> int:
    """Run one phase, and return the most messages that any of the servers got in one second."""
    endpoints = {first_endpoint(server.info) for server in servers}
    sent = lab.network.capture()
    lab.run(PHASE_S)
    per_second = Counter(
        (datagram.destination, int(time))
        for time, _, datagram in sent
        if datagram.destination in endpoints and causes_work(datagram)
    )
    return max(per_second.values())


@pytest.mark.drill
def test_a_lost_server_and_its_return_cause_no_message_storm() -> None:
    """In no second does a server get a message from nearly every agent."""
    lab = Lab(seed=1, delay=0.01, agents=AGENTS)
    lab.checks_invariants = False
    lab.start()
    for step in range(1, PEERS + 1):
        for index, host in enumerate(lab.hosts):
            host.app.ping(lab.hosts[(index + step) % AGENTS].eid)
            lab.run(20.0 / (AGENTS * PEERS))
    lab.run(10 + PHASE_S)

    lost, *survivors = lab.servers
    lost.die()
    assert run_and_find_peak(lab, survivors) < 0.8 * AGENTS

    lost.wireguard.remove_all_peers()  # It has rebooted, and has no session.
    for host in lab.hosts:
        lost.admit(host)
    lost.revive()
    assert run_and_find_peak(lab, lab.servers) < 0.8 * AGENTS

    assert lab.is_registered()
    for host in lab.hosts:
        silences = [server.last_response_s for server in host.status().servers]
        assert all(seconds is not None and seconds <= lab.settings.renew_s for seconds in silences)
