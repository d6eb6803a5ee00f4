"""Runs an operator's command through the replicated log, and turns a refusal into an error.

All tenants have the same log, so none may fill it or delay the others. Each command is therefore
first tried on this process's copy of the state, as a part of its request. A command that is refused
or changes no row thus costs only its caller's CPU time, and stays out of the log (ADR 28).

Every other command counts against its tenant's quota of log writes. A tenant's commands run one at
a time, so other tenants wait behind at most one of them per server.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from math import ceil
from typing import TypeAlias
from weakref import WeakValueDictionary

from wgmap.clock import now
from wgmap.errors import (
    ChangedError,
    ConfigError,
    ConflictError,
    ForbiddenError,
    LimitError,
    NotFoundError,
    TooFastError,
    UnavailableError,
    WgmapError,
)
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_cluster.log.interface import OperatorsLog, Outcome
from wgmap_cluster.state.commands import (
    Command,
    CommandError,
    DeletePeer,
    Done,
    Reason,
    Refused,
    RefusedError,
    Revoke,
    SetSuspended,
    SetUnlock,
    SuspendTenant,
    Withdraw,
    decode,
    encode,
)
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rules import decide
from wgmap_cluster.state.state import State
from wgmap_cluster.state.suspension import acting_tenant
from wgmap_cluster.stream.log_share import LogShare, cost_of
from wgmap_cluster.stream.proposer import Proposer, UpgradeRequiredError

BARRIER_TIMEOUT_S = 1.5
NO_QUORUM = "not done: no quorum answered; try again"
MAX_ATTEMPTS = 32  # An attempt is repeated only if another request has taken its free number.
Execute: TypeAlias = Callable[[Command], Awaitable[Done]]  # the type of Executor.execute

# Every other reason is a ConflictError.
_ERRORS: dict[Reason, type[WgmapError]] = {
    Reason.BAD_COMMAND: ConfigError,
    Reason.PREFIX_RESERVED: ConfigError,
    Reason.INVALID: ConfigError,
    Reason.LIMIT: LimitError,
    Reason.INVITATIONS: LimitError,
    Reason.LOCKED: ForbiddenError,
    Reason.CHANGEOVER: ForbiddenError,
    Reason.OLD_SIGN_IN: ForbiddenError,
    Reason.MANAGED: ForbiddenError,
    Reason.TENANT_SUSPENDED: ForbiddenError,
    Reason.CHANGED: ChangedError,
    Reason.TOKEN_REVOKED: ForbiddenError,
    Reason.BUG: UnavailableError,
    Reason.NEEDS_UPGRADE: UnavailableError,
    Reason.RACED: UnavailableError,
    Reason.RESTORING: UnavailableError,
    Reason.UNKNOWN_PEER: NotFoundError,
    Reason.UNKNOWN_SERVER: NotFoundError,
    Reason.UNKNOWN_TENANT: NotFoundError,
    Reason.UNKNOWN_GATEWAY: NotFoundError,
    Reason.UNKNOWN_TOKEN: NotFoundError,
    Reason.NO_INVITATION: NotFoundError,
    Reason.NOT_FOUNDED: UnavailableError,
}


class Executor:
    """Submits the API's commands (changes of the state) to the replicated log."""

    def __init__(self, server_name: str, machine: Machine, log: OperatorsLog) -> None:
        self._machine = machine
        self._log = log
        self._proposer = Proposer(server_name, log)
        self._quota = LogShare()
        self._locks = WeakValueDictionary[TenantId, asyncio.Lock]()

    async def execute(self, command: Command) -> Done:
        """Check a command, submit it to the log if it changes rows, and wait until applied here.

        Raises ConfigError if the command is invalid in itself, ConflictError or NotFoundError if it
        does not fit the state, and UnavailableError without a quorum. In the last case the command
        may still take effect, as the message says. Raises TooFastError
        while a tenant has exhausted its quota of log writes.
        """
        # The request's own barrier may be old by now, or a command before this one has lost a race.
        if await self._log.read_barrier(BARRIER_TIMEOUT_S) is None:
            raise UnavailableError(NO_QUORUM)
        tenant = acting_tenant(self._machine.state, command) or DEFAULT_TENANT
        is_default = tenant == DEFAULT_TENANT
        lock = nullcontext() if is_default else self._locks.setdefault(tenant, asyncio.Lock())
        result: Done | Refused = Refused(Reason.RACED)
        for _ in range(MAX_ATTEMPTS):
            async with lock:
                result = await self._attempt(command, tenant)
            if isinstance(result, Done):
                return result
            if result.reason is not Reason.RACED:
                break
        assert isinstance(result, Refused)
        raise error_for(result)

    async def _attempt(self, command: Command, tenant: TenantId) -> Done | Refused:
        try:
            command = decode(encode(command))  # Only decoding checks the limits of the fields.
            command = await self._proposer.complete(self._machine.state, command)
            applied = decide(self._machine.state, command)
            # etcd has given stale answers to reads, so only a write confirms that access has ended.
            if not applied.rows and not _ends_access(command):
                return Done(applied.subjects)
            self._charge(tenant, cost_of(command, applied.rows), is_urgent=_ends_access(command))
            return await self._commit(command)
        except CommandError as error:
            raise ConfigError(str(error)) from error
        except (RefusedError, UpgradeRequiredError) as error:
            return error.refused

    def _charge(self, tenant: TenantId, cost: int, *, is_urgent: bool) -> None:
        wait_s = self._quota.take(self._machine.state, tenant, cost, now(), is_urgent=is_urgent)
        if wait_s:
            raise TooFastError("this tenant has used up its share of changes", ceil(wait_s))

    async def _commit(self, command: Command) -> Done | Refused:
        proposal = await self._proposer.propose(command)
        cause = f" ({proposal.reason})" if proposal.reason else ""
        match proposal.outcome, proposal.result:
            case Outcome.APPLIED, Done() | Refused() as result:
                return result
            case Outcome.NOT_APPLIED, _:
                raise UnavailableError(f"not done: no quorum took it{cause}; try again")
            case Outcome.UNKNOWN, _:
                text = f"no quorum confirmed it in time{cause}: it may yet take effect"
                raise UnavailableError(f"{text}; try again")
            case _:
                raise TypeError(f"an operator's command has the result {proposal.result!r:.80}")


def error_for(refused: Refused) -> WgmapError:
    """Return the error with which the API answers a rule's refusal."""
    error = _ERRORS.get(refused.reason, ConflictError)(str(refused))
    error.position = refused.position
    return error


def _ends_access(command: Command) -> bool:
    if isinstance(command, SetSuspended | SuspendTenant):
        return command.suspended
    if isinstance(command, SetUnlock):
        return command.unlock is None
    return isinstance(command, Revoke | DeletePeer | Withdraw)


def require_complete(state: State) -> None:
    """Raise UnavailableError before this server has any data, and during a restore."""
    if not state.cluster.id:
        raise UnavailableError(str(Reason.NOT_FOUNDED))
    if state.cluster.restoring:
        raise UnavailableError(str(Reason.RESTORING))
