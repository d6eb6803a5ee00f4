"""The commands of the guide for networks of wg-quick work as they are printed."""

from pathlib import Path

import pytest

from support.documents.reader import follow, machines

pytestmark = [pytest.mark.netns, pytest.mark.slow]


def test_a_wg_quick_network_is_migrated_and_rolled_back_with_unchanged_devices(
    tmp_path: Path,
) -> None:
    with machines(tmp_path, "wgq", {"ms1": 1, "hub": 10, "phone": 11, "branch": 12}) as shells:
        follow(("deploy/wg-quick",), shells)
