"""Fixtures for the tests of the Ansible collection."""

from pathlib import Path

import pytest

from support.processes.ansible import ControlHost


@pytest.fixture
def control(tmp_path: Path) -> ControlHost:
    """Return an Ansible control host that is configured as the deployment guide says."""
    made = ControlHost(tmp_path)
    made.make()
    return made
