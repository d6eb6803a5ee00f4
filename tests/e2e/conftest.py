"""Fixtures for the tests that need network namespaces."""

import pytest

from support.backends import BACKENDS
from support.shared_lab import disposable_lab, lab, pytest_runtest_teardown, shared_lab
from wgmap.wg.interface import Backend

__all__ = ["backend", "disposable_lab", "lab", "pytest_runtest_teardown", "shared_lab"]


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest) -> Backend:
    """Run a test with each WireGuard backend that this machine has."""
    chosen: Backend = request.param
    return chosen
