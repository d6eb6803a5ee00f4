"""Asks the servers' responders for soft state that is not in the log, such as subscriptions.

On etcd each query and each reply is a write, which takes quota like an entry of the log. So both
count against the tenant's quota of log writes (``LogShare``). A tenant has one query in flight at a
time, and all callers together leave half of the log's MAX_ASKS to the servers' own requests.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from math import ceil
from typing import TypeVar

import msgspec

from wgmap.clock import now
from wgmap.errors import TooFastError
from wgmap.identifiers import TenantId
from wgmap_cluster.log.interface import MAX_ASK_BYTES, MAX_ASKS, OperatorsLog
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.log_share import ENTRY_COST, LogShare
from wgmap_cluster.stream.messages import Query, Reply

TIMEOUT_S = 1.0  # for each server, which gives its responder half of it

ReplyT = TypeVar("ReplyT", bound=Reply)


class Responders:
    """Asks the servers' responders for data that is not in the log, within the tenants' quotas."""

    def __init__(self, machine: Machine, log: OperatorsLog) -> None:
        self._machine = machine
        self._log = log
        self._quota = LogShare()
        self._slots = asyncio.Semaphore(MAX_ASKS // 2)
        self._locks = defaultdict[TenantId, asyncio.Lock](asyncio.Lock)
        # A query's cost depends on the replies, so it is charged before the tenant's next query.
        self._uncharged = Counter[TenantId]()

    async def ask(
        self, payer: TenantId | None, servers: Sequence[str], query: Query, reply_type: type[ReplyT]
    ) -> dict[str, ReplyT]:
        """Send a request to these servers' responders, and return their replies by server name.

        Servers that are silent or reply in another format are left out. ``payer`` is the caller's
        tenant, if it has one. Raises TooFastError if that tenant is over its quota of log writes.
        """
        request = msgspec.msgpack.encode(query)
        if payer is None:
            answers = await self._exchange(servers, request)
        else:
            async with self._locks[payer]:
                self._charge(payer)
                answers = await self._exchange(servers, request)
                self._uncharged[payer] = sum(_query_cost(request, answer) for answer in answers)
        replies = {}
        for server, answer in zip(servers, answers, strict=True):
            with suppress(msgspec.DecodeError):
                replies[server] = msgspec.msgpack.decode(answer or b"", type=reply_type)
        return replies

    async def _exchange(self, servers: Sequence[str], request: bytes) -> list[bytes | None]:
        async with self._slots:
            asks = [self._log.ask(name, request, TIMEOUT_S) for name in servers]
            return await asyncio.gather(*asks)

    def _charge(self, tenant: TenantId) -> None:
        cost = self._uncharged[tenant]
        if wait_s := self._quota.take(self._machine.state, tenant, cost, now(), is_urgent=True):
            raise TooFastError("this tenant has used up its share of queries", ceil(wait_s))


def _query_cost(request: bytes, answer: bytes | None) -> int:
    """Return the bytes of log quota that a request to a responder and its reply use.

    A missing reply counts at the maximum size, because a late one is still written to the log.
    """
    return 2 * ENTRY_COST + len(request) + (MAX_ASK_BYTES if answer is None else len(answer))
