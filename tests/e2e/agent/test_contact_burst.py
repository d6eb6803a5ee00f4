"""A real agent makes many first contacts at the same moment, each with another simulated client.

WGMAP_BURST=N sets their number, and adds a run without delay (``make test-long SUITE=burst``).
"""

import logging
import os
from collections import Counter
from contextlib import closing

import pytest

from bench.runner import Run
from bench.samples import LOST
from bench.support.application import Application
from bench.support.clients import simulated_clients
from support.waiting import wait_until
from wgmap.clock import now
from wgmap_chaos.crowd.members import Member

CONTACTS = int(os.environ.get("WGMAP_BURST", "64"))
DELAYS_MS = (0, 20) if "WGMAP_BURST" in os.environ else (20,)

pytestmark = [pytest.mark.netns, pytest.mark.real_starts, pytest.mark.slow]
log = logging.getLogger(__name__)


@pytest.mark.drill
@pytest.mark.parametrize("delay_ms", DELAYS_MS)
def test_a_burst_of_first_contacts_loses_nothing_and_settles(delay_ms: int) -> None:
    run = Run(short=True)
    eids = [Member(number).eid for number in range(CONTACTS)]
    with (
        run.lab(servers=1, agents=1, delay_ms=delay_ms) as lab,
        simulated_clients(run, lab) as clients,
        closing(Application(lab.file.agents[0].netns)) as application,
    ):
        [agent] = lab.file.agents
        clients.add(CONTACTS)

        def states() -> Counter[str]:
            return Counter(peer["state"] for peer in lab.agent_status(agent)["peers"])

        def resets() -> dict[str, int]:
            counters = lab.agent_status(agent)["counters"]
            return {kind: counters.get(f"handshake_resets_{kind}", 0) for kind in ("data", "alone")}

        started_at = now()
        lost = application.contact(eids, window=CONTACTS).count(LOST)
        wait_until(
            lambda: states()["up"] == CONTACTS, lambda: f"all are up: {states()}, {resets()}"
        )
        settled = resets()
        log.info(
            "%d first contacts at %d ms: %d lost, all up after %.1f s, resets: %s",
            *(CONTACTS, delay_ms, lost, now() - started_at, settled),
        )
        assert lost == 0

        # Settled means that every tunnel carries a packet, and that none is reset again.
        assert LOST not in application.contact(eids, window=16)
        assert resets() == settled
        assert states()["up"] == CONTACTS
        assert lab.agent_status(agent)["problems"] == []
