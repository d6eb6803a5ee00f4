"""Freshness under pauses and cuts, in a cluster of five: judged on what was really heard.

Processes are stopped at any moment, so also between the check of a lease and the answer. The old
leader is cut off together with a follower: both hear of a leader, and neither has a quorum.
``WGMAP_LONG=1`` (``make test-guarantees``) runs for minutes.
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
pytestmark = [pytest.mark.netns, pytest.mark.slow, pytest.mark.timeout(3600 if LONG else 200)]
TURNS = 30 if LONG else 1
STALENESS_S = 1.0
_LOG = logging.getLogger(__name__)
ROLES = (("responder",), ("replica",), ("responder", "replica"))


@pytest.fixture
def five(tmp_path: Path) -> Iterator[Lab]:
    with running_lab(tmp_path, "--servers", "5", "--agents", "1") as lab:
        yield lab


@contextmanager
def stopped(server: ServerEntry, *roles: str) -> Iterator[None]:
    """Stop processes of a server, and let them continue."""
    pids = observation.server_pids(server.netns, server.state_dir)
    found = [pid for role in roles if (pid := pids[role]) is not None]
    assert len(found) == len(roles), pids
    with paused(*found):
        yield


def leader(watch: Watching) -> ServerEntry:
    """Return who leads; asked of whichever server answers."""

    def name() -> str | None:
        found = [watch.lab.status(one)["leader"] for one in watch.servers[:2]]
        return found[0] if len(set(found)) == 1 else None

    return watch.lab.file.server(wait_until(name, "there is a leader"))


def pauses(watch: Watching, rng: random.Random) -> None:
    """Stop processes for moments, and some for longer than any lease."""
    for roles in ROLES:
        victim = rng.choice(watch.servers)
        with stopped(victim, *roles):
            time.sleep(STALENESS_S * 1.4)  # the fault itself, not a wait for anything
        for _ in range(6):
            with stopped(rng.choice(watch.servers), *rng.choice(ROLES)):
                time.sleep(rng.uniform(0.01, 0.25))
    with stopped(leader(watch), "responder", "replica"):
        time.sleep(STALENESS_S * 1.6)


def cut_off(watch: Watching, rng: random.Random) -> None:
    """Cut the leader off together with a follower; on and off, one of them sleeps as well."""
    old = leader(watch)
    other = rng.choice([one for one in watch.servers if one != old])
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
        lambda: all(one["authoritative"] for one in watch.lab.status()["servers"]),
        "all are authoritative again",
    )


def test_an_authoritative_answer_is_never_older_than_the_bound(five: Lab, base: int) -> None:
    rng = random.Random(7)
    with silenced(five, "a1") as agent:
        with watching(five, agent, base) as watch:
            for _ in range(TURNS):
                pauses(watch, rng)
                cut_off(watch, rng)
        assert watch.history.broken(STALENESS_S) == []
        counts = watch.history.counts()
        _LOG.info("%d cuts; %s", len(watch.history.cuts), counts)
        assert len(watch.history.cuts) == TURNS
        assert counts["registers"] > 20 * TURNS
        assert counts["answers of servers that were cut off"] > 20 * TURNS
        assert counts["authoritative"] > 20 * TURNS
        # The checker can tell: with a tenth of the bound the same history breaks the promise.
        assert watch.history.broken(STALENESS_S / 100)
