"""Applies a committed command, in the same way on every engine."""

import traceback

from wgmap.daemon.log import Log
from wgmap_cluster.log.interface import CannotApplyError, Outcome, Proposal, StateMachine

_LOG = Log("log")


def apply_command(machine: StateMachine, index: int, command: bytes) -> Proposal:
    """Apply one command. A bug in the state machine fails its proposal, not the server.

    Raises CannotApplyError and MemoryError: other servers may apply the command, so skipping it
    would make them diverge.
    """
    try:
        return Proposal(Outcome.APPLIED, index, machine.apply(index, command))
    except (MemoryError, CannotApplyError):
        raise
    except Exception as error:  # noqa: BLE001  # The traceback is logged.
        _LOG.error(
            "applying an entry failed; this is a bug",
            index=index,
            reason=repr(error),
            detail=traceback.format_exc(limit=-1),
        )
        return Proposal(Outcome.NOT_APPLIED, reason=f"a bug: {type(error).__name__}")
