"""These tests need a package and an emulator, so only ``make test-long SUITE=arm64`` runs them."""

import os

collect_ignore_glob = [] if os.environ.get("WGMAP_ARM64_GUEST") else ["test_*.py"]
