"""The leader is further from the other servers than they are from each other."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from support.lab import Lab
from support.lanes import drill
from support.waiting import wait_until
from wgmap_chaos.lab.observation import admin_get

pytestmark = [pytest.mark.netns, pytest.mark.slow]

LEASE_S = 1.0
RENEWALS = 3


@pytest.mark.parametrize("one_way_ms", [150, *drill(20)])
def test_leases_are_renewed_with_a_leader_that_is_far_away(lab: Lab, one_way_ms: int) -> None:
    """A renewal takes two round trips, and must not be restarted before its answer arrives.

    If another server is elected meanwhile, the old leader is a distant follower, with the same
    need.
    """
    leader = wait_until(lambda: lab.status()["leader"], "a leader is elected")
    with _far(lab, leader, one_way_ms):
        for _ in range(RENEWALS):
            time.sleep(LEASE_S)  # Every lease from before has expired after this.
            wait_until(lambda: _fresh(lab), lambda: f"new leases: {_fresh_by_name(lab)}")


@contextmanager
def _far(lab: Lab, name: str, one_way_ms: int) -> Iterator[None]:
    others = [server.name for server in lab.file.servers if server.name != name]
    pairs = [(name, other) for other in others] + [(other, name) for other in others]
    for sender, other in pairs:
        lab.divert(sender, other, one_way_ms)
    yield
    for sender, other in pairs:
        lab.divert(sender, other, 0)


def _fresh_by_name(lab: Lab) -> dict[str, bool]:
    """Return whether each server considers itself authoritative."""
    is_authoritative = {}
    for server in lab.file.servers:
        status = admin_get(server.admin_socket, "/v1/status")
        states = {each["name"]: each for each in status["servers"]} if status else {}
        is_authoritative[server.name] = states[server.name]["authoritative"]
    return is_authoritative


def _fresh(lab: Lab) -> bool:
    return all(_fresh_by_name(lab).values())
