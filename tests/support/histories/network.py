"""Loses and delays what a decider sends, and what a log sends to etcd.

A late message is held, not timed. A client takes it before its next command and delivers it after
that command, so it has been overtaken however slow the machine is.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

import pytest
from aetcd import rpc

from support.waiting import TIME_SCALE
from wgmap_cluster.log.etcd.client import Client, Connection, EtcdError, Status
from wgmap_cluster.log.interface import Proposal, ReplicatedLog

LATE_BATCH = "a forwarded batch arrived late"
LOST_REPLY = "the reply to a forwarded batch was lost"
LATE_TRANSACTION = "a transaction arrived late"
LOST_RESPONSE = "the response to a transaction was lost"
# The probability of each of the two faults of a message.
BATCH_FAULTS = 0.08
PROPOSAL_FAULTS = 0.04
TRANSACTION_FAULTS = 0.01
MAX_PAUSE_S = 0.1
SHORT_DEADLINE_S = 0.001
LATE_DEADLINE_S = 2.0 * TIME_SCALE

Delivery = Callable[[], Awaitable[None]]


class UnreliableLog:
    """A ``ReplicatedLog`` as its decider sees it through a bad network.

    ``held`` has the late batches, and ``events`` counts the faults that reached another server.
    """

    def __init__(self, log: ReplicatedLog, rng: Random, events: Counter[str]) -> None:
        self.held: list[Delivery] = []
        self._log = log
        self._rng = rng
        self._events = events

    def __getattr__(self, name: str) -> Any:
        return getattr(self._log, name)

    async def ask(self, name: str, request: bytes, deadline_s: float) -> bytes | None:
        if self._rng.random() < BATCH_FAULTS:
            self.held.append(partial(self._deliver, name, request))
            return None
        reply = await self._log.ask(name, request, deadline_s)
        if reply and self._rng.random() < BATCH_FAULTS:
            self._events[LOST_REPLY] += 1
            return None
        return reply

    async def _deliver(self, name: str, request: bytes) -> None:
        if await self._log.ask(name, request, LATE_DEADLINE_S):
            self._events[LATE_BATCH] += 1

    async def propose(self, entry: bytes, deadline_s: float) -> Proposal:
        if self._rng.random() < PROPOSAL_FAULTS:
            # This pause is the fault: the state on which the entry was decided becomes stale.
            await asyncio.sleep(self._rng.uniform(0, MAX_PAUSE_S))
        if self._rng.random() < PROPOSAL_FAULTS:
            deadline_s = SHORT_DEADLINE_S
        return await self._log.propose(entry, deadline_s)


def disturb_transactions(
    patch: pytest.MonkeyPatch, courier: Client, rng: Random, events: Counter[str]
) -> list[Delivery]:
    """Let some of this process's transactions fail, although they take effect now or later.

    Returns the list to which the late ones are added. They are delivered through ``courier``.
    """
    held: list[Delivery] = []
    transact = Connection.transact

    async def deliver(request: rpc.TxnRequest) -> None:
        with suppress(EtcdError):
            await courier.transact(request)
            events[LATE_TRANSACTION] += 1

    async def transact_unreliably(
        connection: Connection, request: rpc.TxnRequest, timeout_s: float
    ) -> rpc.TxnResponse:
        error = EtcdError(connection.endpoint, Status.UNAVAILABLE, "a fault of the test")
        if rng.random() < TRANSACTION_FAULTS:
            held.append(partial(deliver, request))
            raise error
        response = await transact(connection, request, timeout_s)
        if rng.random() < TRANSACTION_FAULTS:
            events[LOST_RESPONSE] += 1
            raise error
        return response

    patch.setattr(Connection, "transact", transact_unreliably)
    return held
