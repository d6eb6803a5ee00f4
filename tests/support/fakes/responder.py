"""A fake responder for testing replicas, and builders for registrations."""

import asyncio
import ipaddress
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from support.builders.state_machine import CLUSTER_ID, key, prefix
from support.waiting import TIMEOUT_S
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.lisp.codec import encode
from wgmap.lisp.messages import Eid, Locator, MapRegister, Record
from wgmap_cluster.state.commands import Join, Offer, Register
from wgmap_cluster.state.rows import Locator as Row
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import (
    Attach,
    Barrier,
    BarrierDone,
    Contact,
    ContactsQuery,
    ContactsReply,
    EarlierCounts,
    Frame,
    Lease,
    Propose,
    ProposeResult,
    ServesShard,
    StreamLink,
    ToFollower,
    ToReplica,
    connect,
)
from wgmap_cluster.stream.shards import Shard

M = TypeVar("M")


class Client:
    """Attaches to a replica as a responder does, mirrors the state, and records other messages."""

    def __init__(self, link: StreamLink[ToReplica, ToFollower]) -> None:
        self.link = link
        self.index = 0
        self.copies = 0
        self.state = State()
        self.proposed = 0
        self.ended: dict[int, ProposeResult] = {}
        self.barriers: list[BarrierDone] = []
        self.lease = 0.0
        self.known: tuple[Contact, ...] | None = None  # its notifications; None: it does not answer
        self.earlier: EarlierCounts | None = None
        self._next: State | None = None
        self._something = asyncio.Event()
        self._task = asyncio.create_task(self._read())

    @classmethod
    async def attach(
        cls, path: Path, index: int = 0, cluster: bytes = CLUSTER_ID, shard: Shard | None = None
    ) -> "Client":
        client = cls(await asyncio.wait_for(connect(path), TIMEOUT_S))
        client.index = index
        if shard is not None:
            client.link.send(ServesShard(shard))
        client.link.send(Attach(index, cluster))
        return client

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        await self.link.close()

    async def until(self, condition: Callable[[], M], deadline_s: float = TIMEOUT_S) -> M:
        """Check a condition after each received message, and return its first true result."""
        async with asyncio.timeout(deadline_s):
            while not (value := condition()):
                if self._task.done():
                    self._task.result()
                self._something.clear()
                await self._something.wait()
            return value

    async def propose(self, command: Register | Join) -> ProposeResult:
        """Propose a command and wait for its result."""
        self.proposed += 1
        number = self.proposed
        self.link.send(Propose(number, command))
        await self.until(lambda: number in self.ended)
        return self.ended[number]

    async def barrier(self, number: int) -> bool:
        """Request a read barrier. Its answer also shows that all earlier messages were handled."""
        self.link.send(Barrier(number))
        done = await self.until(lambda: [d for d in self.barriers if d.number == number])
        return done[0].ok

    async def _read(self) -> None:
        try:
            while True:
                for message in await self.link.receive():
                    self._take(message)
                self._something.set()
        finally:
            self._something.set()

    def _take(self, message: ToFollower) -> None:
        match message:
            case Frame():
                self._follow(message)
            case Lease(until):
                self.lease = until
            case ProposeResult(number):
                self.ended[number] = message
            case EarlierCounts():
                self.earlier = message
            case BarrierDone():
                self.barriers.append(message)
            case ContactsQuery(number):
                if self.known is not None:
                    self.link.send(ContactsReply(number, self.known))
            case _:
                raise AssertionError(message)  # Only the admin process gets other messages.

    def _follow(self, frame: Frame) -> None:
        if frame.begins:
            self._next = State()
        state = self._next or self.state
        for row in frame.rows:
            state.put(row)
        if frame.ends:
            self.copies = self.copies + 1
            self._next = None
        if self._next is None:
            self.state = state
            self.index = frame.index


def register(address: str, nonce: int, *prefixes: str, ttl: int = 60) -> Register:
    """Build the Register command of the peer at a control address."""
    at = ipaddress.ip_address(address).packed
    locators = (Row(at, 51820, 1, 100),) if ttl else ()
    offers = tuple(Offer(prefix(each), locators, ttl) for each in prefixes)
    return Register(at, nonce, DEFAULT_TENANT, at.ljust(32, b"k"), offers)


def map_register(
    nonce: int,
    *prefixes: str,
    at: str = "127.0.0.1",
    ttl: int = 60,
    data: int = 99,
    tenant: TenantId = DEFAULT_TENANT,
) -> bytes:
    locators = (Locator(ipaddress.ip_address(at), 51820, key(data)),) if ttl else ()
    records = tuple(Record(Eid(ipaddress.ip_network(p), tenant), locators, ttl) for p in prefixes)
    return encode(MapRegister(nonce, records))
