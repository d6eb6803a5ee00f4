"""Runs an operator's command through the replicated log, and turns a refusal into an error."""

from collections.abc import Awaitable, Callable
from typing import TypeAlias

from wgmap.errors import (
    ChangedError,
    ConfigError,
    ConflictError,
    LimitError,
    NotFoundError,
    UnavailableError,
    WgmapError,
)
from wgmap_cluster.log.interface import OperatorsLog, Outcome
from wgmap_cluster.state.commands import Command, CommandError, Done, Reason, Refused
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.proposer import Proposer

BARRIER_TIMEOUT_S = 1.5
Execute: TypeAlias = Callable[[Command], Awaitable[Done]]  # the type of Executor.execute

# Every other reason is a ConflictError.
_ERRORS: dict[Reason, type[WgmapError]] = {
    Reason.BAD_COMMAND: ConfigError,
    Reason.PREFIX_RESERVED: ConfigError,
    Reason.INVALID: ConfigError,
    Reason.LIMIT: LimitError,
    Reason.INVITATIONS: LimitError,
    Reason.CHANGED: ChangedError,
    Reason.RESTORING: UnavailableError,
    Reason.UNKNOWN_PEER: NotFoundError,
    Reason.UNKNOWN_SERVER: NotFoundError,
    Reason.UNKNOWN_INSTANCE: NotFoundError,
    Reason.UNKNOWN_TOKEN: NotFoundError,
    Reason.NO_INVITATION: NotFoundError,
    Reason.NOT_FOUNDED: UnavailableError,
}


class Executor:
    """Proposes the commands of all resources on behalf of one server."""

    def __init__(self, server_name: str, log: OperatorsLog) -> None:
        self._proposer = Proposer(server_name, log)

    async def execute(self, command: Command) -> Done:
        """Propose a command, and return once this server has applied it.

        Raises ConfigError if the command is invalid in itself, ConflictError or NotFoundError if it
        does not fit the state, and UnavailableError without a quorum. In the last case the command
        may still take effect, as the message says; repeating it is harmless.
        """
        try:
            proposal = await self._proposer.propose(command)
        except CommandError as error:
            raise ConfigError(str(error)) from error
        cause = f" ({proposal.reason})" if proposal.reason else ""
        match proposal.outcome, proposal.result:
            case Outcome.APPLIED, Done() as done:
                return done
            case Outcome.APPLIED, Refused() as refused:
                refusal = _ERRORS.get(refused.reason, ConflictError)(str(refused))
                refusal.position = refused.position
                raise refusal
            case Outcome.NOT_APPLIED, _:
                raise UnavailableError(f"not done: no quorum took it{cause}; try again")
            case Outcome.UNKNOWN, _:
                text = f"no quorum confirmed it in time{cause}: it may yet take effect"
                raise UnavailableError(f"{text}; try again")
            case _:
                raise TypeError(f"an operator's command has the result {proposal.result!r:.80}")


async def catch_up(machine: Machine, log: OperatorsLog) -> None:
    """Wait for every change that any server has acknowledged. Raises UnavailableError."""
    if await log.read_barrier(BARRIER_TIMEOUT_S) is None:
        raise UnavailableError("not done: no quorum answered; try again")
    require_complete(machine.state)


def require_complete(state: State) -> None:
    """Raise UnavailableError before this server has any data, and during a restore."""
    if not state.cluster.id:
        raise UnavailableError(str(Reason.NOT_FOUNDED))
    if state.cluster.restoring:
        raise UnavailableError(str(Reason.RESTORING))
