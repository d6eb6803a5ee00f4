"""A disk in memory that loses what was not synced, tears writes, and can be full or broken."""

from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from random import Random
from typing import BinaryIO

from wgmap_cluster.log.interface import LogError
from wgmap_cluster.log.raft.disk import Disk, OutFile


class PowerLossError(BaseException):
    """A simulated power loss interrupted a disk operation."""


class _Inode:
    def __init__(self) -> None:
        self.data = bytearray()
        self.synced = 0


class _SimFile(OutFile):
    def __init__(self, disk: "SimDisk", path: Path, inode: _Inode) -> None:
        self._disk = disk
        self._path = path
        self._inode = inode
        self._open = True
        self._incarnation = disk.incarnation

    def _check(self) -> None:
        if not self._open or self._incarnation != self._disk.incarnation:
            raise AssertionError(f"{self._path}: used after close or crash")

    def write(self, data: bytes) -> None:
        self._check()
        self._disk.operate()
        if self._disk.fail_writes_after is not None:
            free_bytes = max(self._disk.fail_writes_after - self._disk.written, 0)
            self._inode.data += data[:free_bytes]
            self._disk.written += len(data)
            if len(data) > free_bytes:
                raise LogError(f"{self._path}: cannot write: No space left on device")
        else:
            self._inode.data += data
            self._disk.written += len(data)

    def sync(self) -> None:
        self._check()
        self._disk.operate()
        self._disk.syncs += 1
        self._disk.block(self._disk.sync_s)
        if self._disk.fail_syncs:
            raise LogError(f"{self._path}: cannot sync: Input/output error")
        self._inode.synced = len(self._inode.data)

    def close(self) -> None:
        self._open = False


class SimDisk(Disk):
    """A simulated disk. Renames are durable, and ``block`` simulates the time of an fsync."""

    def __init__(self, block: Callable[[float], None] = lambda _: None) -> None:
        self.block = block
        self.sync_s = 0.0
        self.files: dict[Path, _Inode] = {}
        self.incarnation = 0
        self.written = 0
        self.syncs = 0
        self.fail_writes_after: int | None = None
        self.fail_syncs = False
        self.power_lost_in: int | None = None  # operations from now

    def operate(self) -> None:
        """Count a write operation, and raise PowerLossError if the power loss is due."""
        if self.power_lost_in is not None:
            self.power_lost_in -= 1
            if self.power_lost_in < 0:
                raise PowerLossError

    def read(self, path: Path) -> bytes | None:
        inode = self.files.get(path)
        return None if inode is None else bytes(inode.data)

    def open(self, path: Path) -> BinaryIO | None:
        data = self.read(path)
        return None if data is None else BytesIO(data)

    def create(self, path: Path) -> OutFile:
        self.operate()
        inode = self.files[path] = _Inode()
        return _SimFile(self, path, inode)

    def append(self, path: Path) -> OutFile:
        return _SimFile(self, path, self.files[path])

    def truncate(self, path: Path, size: int) -> None:
        self.operate()
        inode = self.files[path]
        del inode.data[size:]
        inode.synced = size

    def replace(self, source: Path, target: Path) -> None:
        self.operate()
        inode = self.files.pop(source)
        if inode.synced != len(inode.data):
            raise AssertionError(f"{source} renamed before a sync")
        self.files[target] = inode

    def remove(self, path: Path) -> None:
        self.operate()
        self.files.pop(path, None)

    def crash(self, rng: Random) -> None:
        """Simulate a power loss. Unsynced data survives in part, possibly with a hole."""
        self.incarnation += 1
        self.power_lost_in = None
        for inode in self.files.values():
            unsynced = inode.data[inode.synced :]
            del inode.data[inode.synced :]
            size = len(unsynced)
            kept = unsynced[: size if rng.random() < 0.25 else rng.randint(0, size)]
            if kept and rng.random() < 0.3:
                hole = rng.randrange(len(kept))
                kept[hole : hole + 512] = bytes(len(kept[hole : hole + 512]))
            inode.data += kept
            inode.synced = len(inode.data)
