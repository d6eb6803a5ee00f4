"""The small note that every server publishes about itself (``ReplicatedLog.publish``)."""

import shutil
from pathlib import Path
from typing import Self

import msgspec

from wgmap import __version__
from wgmap_cluster.state.commands import VERSION


class ServerNote(msgspec.Struct, frozen=True, array_like=True):
    """What other servers cannot know: sent unreliably, so it may be half a second old.

    A later version may add fields at the end; this one passes them by.
    """

    applied: int  # index of the last command that this server applied
    authoritative: bool  # whether its answers are authoritative (the lease holds)
    reachable_agents: int | None  # control peers with a recent handshake; None: not known
    candidate: bool = False  # whether it is trying to become the leader
    served: int | None = None  # all its responders answer with what this index has; None: none does
    reads: int = VERSION  # the newest version of commands that it reads
    release: str = __version__  # which one its process runs
    free_bytes: int | None = None  # on the file system of its state directory
    wall_s: int | None = None  # its wall clock, since 1970: only to warn operators of a wrong one

    def encode(self) -> bytes:
        """Write the note."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Self | None:
        """Read a note; None for none (b"") and for what is not understood."""
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except msgspec.DecodeError:
            return None


def free_bytes(directory: Path) -> int | None:
    """Return the free space, None if unknown; in whole MiB, so that notes seldom change."""
    try:
        return shutil.disk_usage(directory).free >> 20 << 20
    except OSError:
        return None
