"""Answers stay within the staleness bound while five servers are paused and partitioned.

Processes are paused at random moments, so also between the check of a lease and the answer. The
leader is cut off together with one follower, so both know a leader but have no quorum. With
``WGMAP_LONG=1`` the test runs for minutes.
"""

import logging
import os
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.lab import Lab, running_lab
from support.lisp_client import silenced
from support.netns import paused
from support.processes.freshness import Watching, watching
from support.waiting import wait_until
from wgmap_chaos.lab import observation
from wgmap_chaos.lab.inventory import ServerEntry

LONG = bool(os.environ.get("WGMAP_LONG"))
pytestmark = [
    pytest.mark.netns,
    pytest.mark.three_servers,
    pytest.mark.slow,
    pytest.mark.timeout(3600 if LONG else 900),
]
ROUNDS = 30 if LONG else 1
STALENESS_S = 1.0
_LOG = logging.getLogger(__name__)
ROLES = (("responder",), ("replica",), ("responder", "replica"))


@pytest.fixture
def five(tmp_path: Path) -> Iterator[Lab]:
    with running_lab(tmp_path, "--servers", "5", "--agents", "1") as lab:
        yield lab


@contextmanager
def stopped(server: ServerEntry, *roles: str) -> Iterator[None]:
    """Pause some of a server's processes for the block."""
    pids = observation.server_pids(server.netns, server.state_dir)
    victims = [pid for role in roles if (pid := pids[role]) is not None]
    assert len(victims) == len(roles), pids
    with paused(*victims):
        yield


def leader(watch: Watching) -> ServerEntry:
    """Wait until the first two servers agree on a leader, and return it."""

    def name() -> str | None:
        leaders = [watch.lab.status(server)["leader"] for server in watch.servers[:2]]
        return leaders[0] if len(set(leaders)) == 1 else None

    return watch.lab.file.server(wait_until(name, "there is a leader"))


def pauses(watch: Watching, rng: random.Random) -> None:
    """Pause processes briefly, and some for longer than a lease. The sleeps are the faults."""
    for roles in ROLES:
        victim = rng.choice(watch.servers)
        with stopped(victim, *roles):
            time.sleep(STALENESS_S * 1.4)
        for _ in range(6):
            with stopped(rng.choice(watch.servers), *rng.choice(ROLES)):
                time.sleep(rng.uniform(0.01, 0.25))
    with stopped(leader(watch), "responder", "replica"):
        time.sleep(STALENESS_S * 1.6)


def cut_off(watch: Watching, rng: random.Random) -> None:
    """Partition the leader and a follower from the rest, and pause the leader meanwhile."""
    old = leader(watch)
    other = rng.choice([server for server in watch.servers if server != old])
    registered = watch.last[0]
    with watch.cut(old, other):
        cut_at = len(watch.history.answered)
        time.sleep(STALENESS_S * 1.2)  # The cut outlasts every lease, and so does the pause.
        with stopped(old, *rng.choice(ROLES)):
            time.sleep(STALENESS_S * 1.2)
        wait_until(lambda: watch.last[0] > registered + 20, "the other three continue without them")
        wait_until(
            lambda: sum(each.server == old.name for each in watch.history.answered[cut_at:]) > 40,
            "the old leader answers lookups during the cut",
        )
    wait_until(
        lambda: all(server["authoritative"] for server in watch.lab.status()["servers"]),
        "all are authoritative again",
    )


def test_an_authoritative_answer_is_never_older_than_the_staleness_bound(
    five: Lab, base: int
) -> None:
    rng = random.Random(7)
    with silenced(five, "a1") as agent:
        with watching(five, agent, base) as watch:
            for _ in range(ROUNDS):
                pauses(watch, rng)
                cut_off(watch, rng)
        assert watch.history.broken(STALENESS_S) == []
        counts = watch.history.counts()
        _LOG.info("%d cuts; %s", len(watch.history.cuts), counts)
        assert len(watch.history.cuts) == ROUNDS
        assert counts["registers"] > 20 * ROUNDS
        assert counts["answers of servers that were cut off"] > 20 * ROUNDS
        assert counts["authoritative"] > 20 * ROUNDS
        # The control: the same history violates a much smaller bound.
        assert watch.history.broken(STALENESS_S / 100)
