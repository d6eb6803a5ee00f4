"""Turns the state directory of a stopped server into a backup, for ``wgmap restore``."""

from pathlib import Path
from typing import NamedTuple

from wgmap.errors import ConfigError, ConflictError
from wgmap_cluster.admin import backup
from wgmap_cluster.log.interface import LogError
from wgmap_cluster.log.raft.directory import replay
from wgmap_cluster.runtime import state_dir
from wgmap_cluster.state.machine import Machine, SnapshotError

_ADVICE = "give a backup file, or the intact state directory of a stopped server"


class RecoveredState(NamedTuple):
    """The state that was recovered from a stopped server's state directory, as a backup."""

    chunks: list[bytes]  # a backup
    uncommitted: int  # commands in it that the server had stored, but did not know to be committed


def read(directory: Path) -> RecoveredState:
    """Convert a stopped server's state directory into a backup, without modifying the directory.

    The same files always give the same bytes, so that an interrupted restore can be continued.
    Raises ConflictError if a server uses the directory, and ConfigError if it has no usable state.
    """
    _require_stopped(directory)
    machine = Machine()
    try:
        uncommitted = replay(directory, machine)
    except (LogError, SnapshotError) as error:
        raise ConfigError(f"{directory} cannot be restored: {error}; {_ADVICE}") from error
    state = machine.state
    if not state.cluster.id:
        raise ConfigError(f"{directory}: its server never belonged to a cluster; {_ADVICE}")
    if state.cluster.restoring:
        fix = "restore the source of that restore instead"
        raise ConfigError(f"{directory} has only a part of an interrupted restore: {fix}")
    # The log has no times, so the last entry of the audit trail dates the state.
    wall = state.audit[max(state.audit)].wall if state.audit else "an unknown time"
    chunks = backup.write(state, machine.index, wall, server="", encryption=None, confirmed=False)
    return RecoveredState(list(chunks), uncommitted)


def _require_stopped(directory: Path) -> None:
    try:
        process = state_dir.lock_holder(directory)
    except FileNotFoundError:
        return
    except OSError as error:
        raise ConfigError(f"{directory}: {error.strerror} (run as root)") from error
    fix = "stop it first, or take a backup from it with wgmap backup"
    raise ConflictError(f"{directory} is in use by a running server (process {process}): {fix}")
