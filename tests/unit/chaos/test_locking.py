from pathlib import Path

import pytest

from wgmap_chaos.lab import locking
from wgmap_chaos.lab.errors import LabError


def test_a_second_command_waits_until_the_first_releases_the_lab_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(locking, "WAIT_S", 0.01)
    with (
        locking.locked(tmp_path),
        pytest.raises(LabError, match="another command"),
        locking.locked(tmp_path),
    ):
        pass
    with locking.locked(tmp_path) as descriptor:
        assert Path(f"/proc/self/fd/{descriptor}").samefile(tmp_path)
