"""The order of writes, syncs and renames on the real file system."""

import errno
import os
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from wgmap_cluster.log.interface import LogError, TemporaryError
from wgmap_cluster.log.raft.disk import Disk, sibling
from wgmap_cluster.log.raft.wal import WriteAheadLog

CALLS = ("write", "fdatasync", "fsync", "rename", "replace", "truncate")


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str]]:
    """Record the system calls as (call, file name)."""
    recorded_calls: list[tuple[str, str]] = []
    for name in CALLS:
        real = getattr(os, name)

        def recorded(target: Any, *rest: Any, _name: str = name, _real: Any = real) -> Any:
            number = isinstance(target, int)
            path = Path(f"/proc/self/fd/{target}").readlink() if number else Path(target)
            recorded_calls.append((_name, path.name))
            return _real(target, *rest)

        monkeypatch.setattr(os, name, recorded)
    return recorded_calls


def test_replacing_a_file_syncs_its_content_then_renames_then_syncs_the_directory(
    calls: list[tuple[str, str]], tmp_path: Path
) -> None:
    """The content is synced before the rename, and the directory after it."""
    disk = Disk()
    target = tmp_path / "file"
    target.write_bytes(b"old")
    del calls[:]
    file = disk.create(sibling(target, ".new"))
    file.write(b"content")
    file.sync()
    file.close()
    disk.replace(sibling(target, ".new"), target)
    assert [name for _, name in calls] == [*["file.new"] * 3, tmp_path.name]
    assert [call for call, _ in calls] == ["write", "fdatasync", "replace", "fsync"]
    assert target.read_bytes() == b"content"


def test_creating_the_first_file_syncs_its_directory_and_the_parent(
    calls: list[tuple[str, str]], tmp_path: Path
) -> None:
    """Otherwise a newly created state directory could be lost with all its files."""
    directory = tmp_path / "state"
    directory.mkdir()
    wal = WriteAheadLog(Disk(), directory / "raft.wal")
    wal.set_term(1, "a")
    wal.sync()
    wal.close()
    assert [name for call, name in calls if call == "fsync"] == ["state", tmp_path.name]


def test_truncating_a_file_is_followed_by_fdatasync(
    calls: list[tuple[str, str]], tmp_path: Path
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"0123456789")
    Disk().truncate(path, 4)
    assert [call for call, _ in calls] == ["truncate", "fdatasync"]
    assert path.read_bytes() == b"0123"


def test_each_sync_of_the_log_is_one_write_and_one_fdatasync(
    calls: list[tuple[str, str]], tmp_path: Path
) -> None:
    wal = WriteAheadLog(Disk(), tmp_path / "raft.wal")
    wal.set_term(1, "a")
    wal.sync()  # the first makes the file
    del calls[:]
    wal.append((b"one", 2, 1), (b"two", 3, 1))
    wal.set_term(2, "b")
    wal.sync()
    assert calls == [("write", "raft.wal"), ("fdatasync", "raft.wal")]
    wal.close()


def test_a_write_to_a_full_disk_is_a_temporary_error_but_a_failed_sync_is_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fdatasync", full)
    with pytest.raises(TemporaryError, match="cannot write: No space left"):
        Disk().append(Path("/dev/full")).write(b"x")
    with pytest.raises(LogError, match="cannot sync: No space left") as caught:
        Disk().create(tmp_path / "file").sync()
    assert not isinstance(caught.value, TemporaryError)


@pytest.mark.parametrize("code", [errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EIO])
def test_a_shortage_of_file_descriptors_or_memory_is_a_temporary_error(
    code: int, tmp_path: Path
) -> None:
    error = OSError(code, os.strerror(code))
    with patch("os.open", side_effect=error), pytest.raises(LogError) as caught:
        Disk().create(tmp_path / "raft.snapshot.new")
    assert isinstance(caught.value, TemporaryError) is (code != errno.EIO)
