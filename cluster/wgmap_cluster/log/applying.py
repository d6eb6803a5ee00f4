"""Applies a committed command, in the same way on every engine."""

from wgmap_cluster.log.interface import CannotApplyError, Outcome, Proposal, StateMachine


def apply_command(machine: StateMachine, index: int, command: bytes) -> Proposal:
    """Apply one command. Raises CannotApplyError, or MemoryError, which a restart may cure.

    Other servers may have applied the command, so no failure allows this one to go on.
    """
    try:
        return Proposal(Outcome.APPLIED, index, machine.apply(index, command))
    except (MemoryError, CannotApplyError):
        raise
    except Exception as error:
        raise CannotApplyError(index, repr(error)) from error
