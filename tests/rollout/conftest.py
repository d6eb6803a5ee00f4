"""The machines that all rollout tests share, from the first deployment to the removal.

The tests run in the order of their files, and each starts from the state that the previous test
left. Each of the files 2 to 8 needs only the first deployment; 6 and 9 have machines of
their own. ``make test-long SUITE=rollout`` runs them; ``make test`` does not.
"""

import logging
import os
import time
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from rollout import releases
from rollout.fleet import Fleet
from rollout.site import Site

FAILED = pytest.StashKey[bool]()
LOG = logging.getLogger(__name__)
collect_ignore_glob = [] if os.environ.get("WGMAP_ROLLOUT") else ["test_*.py"]


@pytest.fixture(scope="session")
def packages() -> Path:
    """Return the directory with the packages of two consecutive releases. Do not write to it."""
    return releases.packages()


@pytest.fixture(scope="session")
def fleet(packages: Path) -> Iterator[Fleet]:
    """Boot the test machines, and log the duration of each playbook at the end."""
    began = time.monotonic()
    with Site() as site:
        fleet = Fleet(site, packages)
        LOG.info("machines booted after %.1f s", time.monotonic() - began)
        yield fleet
        for recap in fleet.recaps:
            LOG.info("%-16s %6.1f s  changed %s", recap.name, recap.duration_s, recap.changed)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Store a test's result in its stash, so that fixtures can react to a failure."""
    report = yield
    if report.when == "call":
        item.stash[FAILED] = report.failed
    return report


@pytest.fixture(autouse=True)
def recover_after_failure(request: pytest.FixtureRequest, fleet: Fleet) -> Iterator[None]:
    """Restart anything that a failed test left stopped, so that later tests stay meaningful."""
    yield
    if request.node.stash.get(FAILED, False) and not request.session.shouldfail:
        fleet.mend()
