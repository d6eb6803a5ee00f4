"""The write-ahead log under crashes, torn writes and corruption."""

import struct
from pathlib import Path
from random import Random

import pytest

from support.sim.disk import SimDisk
from wgmap_cluster.log.interface import LogError
from wgmap_cluster.log.raft.disk import CorruptError
from wgmap_cluster.log.raft.wal import Entry, WriteAheadLog

PATH = Path("raft.wal")


def entry(index: int, term: int = 1, size: int = 20) -> Entry:
    return (b"\x00" + b"%d" % index * size, index, term)


def filled(disk: SimDisk, last: int, per_sync: int = 5) -> WriteAheadLog:
    wal = WriteAheadLog(disk, PATH)
    for index in range(2, last + 1):
        wal.append(entry(index))
        if index % per_sync == 0:
            wal.sync()
    wal.sync()
    return wal


def batch_offsets(data: bytes) -> list[int]:
    offsets = []
    offset = 20
    while offset < len(data):
        offsets.append(offset)
        offset += 24 + struct.unpack_from("<I", data, offset + 4)[0]
    return offsets


def test_synced_entries_term_vote_and_commit_index_are_read_back() -> None:
    disk = SimDisk()
    wal = filled(disk, 40)
    wal.set_term(7, "ms2")
    wal.commit = 38
    wal.truncate(39)
    wal.append(entry(39, term=7))
    wal.sync()
    again = WriteAheadLog(disk, PATH)
    assert again.entries == wal.entries
    assert (again.term, again.vote, again.commit) == (7, "ms2", 38)


def test_a_torn_write_loses_only_unsynced_entries() -> None:
    for seed in range(200):
        disk = SimDisk()
        rng = Random(seed)
        wal = filled(disk, 30)
        for index in range(31, 31 + rng.randint(1, 20)):
            wal.append(entry(index))
        file = wal._open_file()
        file.write(rng.randbytes(rng.randint(0, 300)))  # an interrupted write
        disk.crash(rng)
        again = WriteAheadLog(disk, PATH)
        assert again.entries == wal.entries[:30], seed
        again.append(entry(31, term=9))  # the log continues after the truncation
        again.sync()
        assert WriteAheadLog(disk, PATH).last == 31, seed


def test_an_interrupted_sync_keeps_the_whole_batch_or_none_of_it() -> None:
    outcomes = set()
    for seed in range(200):
        disk = SimDisk()
        rng = Random(seed)
        wal = filled(disk, 30)
        for index in range(31, 41):
            wal.append(entry(index))
        disk.fail_syncs = True
        with pytest.raises(LogError, match="cannot sync: Input/output error"):
            wal.sync()
        disk.fail_syncs = False
        disk.crash(rng)
        outcomes.add(WriteAheadLog(disk, PATH).last)
    assert outcomes == {30, 40}


def test_corruption_in_the_middle_of_the_log_raises_an_error_with_file_and_offset() -> None:
    disk = SimDisk()
    filled(disk, 60)
    data = disk.read(PATH) or b""
    offsets = batch_offsets(data)
    for offset in offsets[:-1]:
        for position in (offset, offset + 4, offset + 9, offset + 21, offset + 26):
            broken = SimDisk()
            broken.create(PATH).write(data)
            broken.files[PATH].data[position] ^= 0x40
            with pytest.raises(CorruptError) as caught:
                WriteAheadLog(broken, PATH)
            assert (caught.value.path, caught.value.offset) == (PATH, offset)
            assert f"raft.wal: corrupt at offset {offset}" in str(caught.value)


def test_a_missing_page_in_the_middle_of_the_log_is_reported_as_corruption() -> None:
    disk = SimDisk()
    filled(disk, 600)
    disk.files[PATH].data[4096:8192] = bytes(4096)
    with pytest.raises(CorruptError):
        WriteAheadLog(disk, PATH)


def test_a_log_truncated_at_any_byte_recovers_its_complete_batches() -> None:
    disk = SimDisk()
    filled(disk, 30)
    data = disk.read(PATH) or b""
    offsets = [*batch_offsets(data), len(data)]
    for size in range(offsets[1], len(data)):
        cut = SimDisk()
        cut.create(PATH).write(data[:size])
        wal = WriteAheadLog(cut, PATH)
        assert wal.size == max(offset for offset in offsets if offset <= size)


def test_command_bytes_that_look_like_a_batch_do_not_confuse_crash_recovery() -> None:
    disk = SimDisk()
    wal = filled(disk, 10)
    wal.append((b"WGB1" + bytes(20), 11, 1))
    wal.sync()
    torn = disk.files[PATH].data
    del torn[-4:]
    assert WriteAheadLog(disk, PATH).last == 10


def test_compaction_replaces_the_file_as_a_whole() -> None:
    disk = SimDisk()
    wal = filled(disk, 100)
    wal.set_term(3, "ms1")
    before = disk.read(PATH)
    wal.compact(60)
    assert (wal.first, wal.last, wal.term_at(60)) == (60, 100, 1)
    assert disk.read(PATH) != before
    again = WriteAheadLog(disk, PATH)
    assert again.entries == wal.entries
    assert (again.term, again.vote) == (3, "ms1")


@pytest.mark.parametrize("written", [0, 10, 500, 5000])
def test_a_disk_that_fills_up_during_compaction_loses_nothing(written: int) -> None:
    disk = SimDisk()
    wal = filled(disk, 100, per_sync=100)
    disk.fail_writes_after = disk.written + written
    with pytest.raises(LogError, match="No space left on device"):
        wal.compact(10)
    disk.fail_writes_after = None
    disk.crash(Random(written))
    assert WriteAheadLog(disk, PATH).last == 100


def test_truncating_a_committed_entry_is_refused() -> None:
    wal = filled(SimDisk(), 20)
    wal.commit = 15
    with pytest.raises(AssertionError, match="truncation at 15, committed 15"):
        wal.truncate(15)


@pytest.mark.parametrize("data", [b"", b"short", b"not a log at all" * 10])
def test_a_file_that_is_no_write_ahead_log_is_reported_as_corrupt(data: bytes) -> None:
    disk = SimDisk()
    disk.create(PATH).write(data)
    with pytest.raises(CorruptError, match="offset 0"):
        WriteAheadLog(disk, PATH)


def test_the_commit_index_is_written_with_the_next_batch_without_an_extra_fsync() -> None:
    disk = SimDisk()
    wal = filled(disk, 10)
    syncs = disk.syncs
    wal.commit = 9
    wal.sync()
    assert disk.syncs == syncs
    wal.flush_commit()
    wal.sync()
    assert WriteAheadLog(disk, PATH).commit == 9
