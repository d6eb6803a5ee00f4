"""Asks the servers' responders for soft state that is not in the log, such as subscriptions.

On etcd each query and each reply is a write, which takes quota like an entry of the log. So a
tenant pays for both with a ``LogShare``. It has one query under way at a time, and all callers
together leave half of the log's MAX_ASKS to the servers' own requests.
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
from wgmap_cluster.log.interface import MAX_ASK_BYTES, MAX_ASKS, OperatorsLog
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.log_share import ENTRY_PRICE, LogShare
from wgmap_cluster.stream.messages import Query, Reply

TIMEOUT_S = 1.0  # for each server, which gives its responder half of it

ReplyT = TypeVar("ReplyT", bound=Reply)


class Responders:
    """The only way from a request of the API to the responders."""

    def __init__(self, machine: Machine, log: OperatorsLog) -> None:
        self._machine = machine
        self._log = log
        self._share = LogShare()
        self._slots = asyncio.Semaphore(MAX_ASKS // 2)
        self._locks = defaultdict[int, asyncio.Lock](asyncio.Lock)  # by tenant
        # A price is known only with the replies, so it is due before the tenant's next query.
        self._unpaid = Counter[int]()

    async def ask(
        self, payer: int | None, servers: Sequence[str], query: Query, reply_type: type[ReplyT]
    ) -> dict[str, ReplyT]:
        """Return the replies by server, without the servers that are silent or have another format.

        ``payer`` is the caller's tenant, if it has one. Raises TooFastError beyond its share.
        """
        request = msgspec.msgpack.encode(query)
        if payer is None:
            answers = await self._exchange(servers, request)
        else:
            async with self._locks[payer]:
                self._pay(payer)
                answers = await self._exchange(servers, request)
                self._unpaid[payer] = sum(_price(request, answer) for answer in answers)
        replies = {}
        for server, answer in zip(servers, answers, strict=True):
            with suppress(msgspec.DecodeError):
                replies[server] = msgspec.msgpack.decode(answer or b"", type=reply_type)
        return replies

    async def _exchange(self, servers: Sequence[str], request: bytes) -> list[bytes | None]:
        async with self._slots:
            asks = [self._log.ask(name, request, TIMEOUT_S) for name in servers]
            return await asyncio.gather(*asks)

    def _pay(self, tenant: int) -> None:
        price = self._unpaid[tenant]
        if wait_s := self._share.take(self._machine.state, tenant, price, now(), is_urgent=True):
            raise TooFastError("this tenant has used up its share of queries", ceil(wait_s))


def _price(request: bytes, answer: bytes | None) -> int:
    """Return the bytes of one exchange. An answer that comes too late is written all the same."""
    return 2 * ENTRY_PRICE + len(request) + (MAX_ASK_BYTES if answer is None else len(answer))
