"""These tests change their machine, so only ``make test-long SUITE=packaged`` runs them.

They share one site in a guest (tests/guest). Only the last three files leave changes behind.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from packaged.site import Site
from support.diagnostics import observed

collect_ignore_glob = [] if os.environ.get("WGMAP_GUEST") else ["test_*.py"]


@pytest.fixture(scope="session")
def installed_site() -> Iterator[Site]:
    assert Path("/run/guest").exists(), "this is no guest; run: make test-long SUITE=packaged"
    site = Site()
    with observed([site.web1, site.web2]):
        site.install()
        yield site


@pytest.fixture
def site(installed_site: Site) -> Site:
    """The site, with a new and direct tunnel between its hosts."""
    installed_site.renew_tunnel("direct")
    return installed_site
