"""A lab watched by real Prometheus and Alertmanager, for ``make test-long SUITE=alerts``."""

import os
from collections.abc import Iterator

import pytest

from alerts.chain import Chain, watching
from support.lab import Lab, running_lab

collect_ignore_glob = [] if os.environ.get("WGMAP_ALERTS") else ["test_*.py"]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Return three servers and four agents, of which a3 and a4 need a relay."""
    nats = "--nat", "a3=symmetric", "--nat", "a4=symmetric"
    with running_lab(tmp_path_factory.mktemp("lab"), *nats) as running:
        yield running


@pytest.fixture(scope="module")
def chain(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chain]:
    with watching(lab, tmp_path_factory.mktemp("monitoring")) as running:
        yield running
