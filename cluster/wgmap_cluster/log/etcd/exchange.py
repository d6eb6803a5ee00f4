"""Heartbeats (notes) and RPCs between map servers, sent through etcd but outside the log."""

import asyncio
import secrets
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple, TypeAlias

from wgmap.clock import now
from wgmap_cluster.log.etcd import keys
from wgmap_cluster.log.etcd.client import Client, EtcdError
from wgmap_cluster.log.etcd.keys import Keys
from wgmap_cluster.log.etcd.watcher import StoppedError, Watcher
from wgmap_cluster.log.interface import (
    MAX_ASK_BYTES,
    MAX_ASKS,
    MemberStatus,
    empty_reply,
)

NOTE_INTERVAL_S = 0.5
ALIVE_S = 3.0  # A server counts as alive if its note came within this time.
_ID_BYTES = 8  # A request and its reply begin with the same random ID.
_REMEMBERED_IDS = 1024
QuestionHandler: TypeAlias = Callable[[bytes], Awaitable[bytes]]


class _ReceivedNote(NamedTuple):
    at: float
    note: bytes
    is_watch_stalled: bool  # It is sent as a byte in front of the note.


class Exchange:
    """Sends and receives the servers' heartbeats (notes), requests and replies through etcd."""

    def __init__(self, name: str, client: Client, layout: Keys, watcher: Watcher) -> None:
        self.note = b""
        self.answer: QuestionHandler = empty_reply
        self._name = name
        self._client = client
        self._keys = layout
        self._watcher = watcher
        self._last_notes: dict[str, _ReceivedNote] = {}
        self._outgoing: dict[str, dict[bytes, asyncio.Future[bytes]]] = {}
        self._incoming: asyncio.Queue[tuple[str, bytes]] = asyncio.Queue()
        self._handled = deque[bytes](maxlen=_REMEMBERED_IDS)
        self._undelivered_notes = 0

    async def run(self) -> None:
        """Publish this server's heartbeat note and answer requests, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._publish_notes())
            while True:
                sender, value = await self._incoming.get()
                tasks.create_task(self._answer_request(sender, value))

    async def _publish_notes(self) -> None:
        while True:
            is_watch_stalled = self._is_watch_stalled()
            with suppress(EtcdError):
                await self._send(
                    f"{keys.NOTE}/{self._name}", bytes((is_watch_stalled,)) + self.note
                )
                self._undelivered_notes += 1
                await asyncio.sleep(NOTE_INTERVAL_S)

    def _is_watch_stalled(self) -> bool:
        """Return whether this server's etcd watch has stopped delivering its own heartbeats."""
        return self._undelivered_notes > ALIVE_S / NOTE_INTERVAL_S

    def can_lead(self, name: str) -> bool:
        """Return whether a server is alive and its etcd watch works, so that it may lead."""
        return self.status_of(name).connected and not self._last_notes[name].is_watch_stalled

    def status_of(self, name: str) -> MemberStatus:
        """Return the liveness and last heartbeat note of a server, which may be this one."""
        last = self._last_notes.get(name)
        if last is None:
            return MemberStatus(name, connected=False, note=b"")
        return MemberStatus(name, connected=now() - last.at < ALIVE_S, note=last.note)

    async def ask(self, name: str, request: bytes, deadline_s: float) -> bytes | None:
        """Send a request to another map server through etcd, and return its reply.

        Returns None on a timeout or error, if the request is too large, or if too many are pending.
        """
        if name == self._name:
            return await self.answer(request)
        waiting = self._outgoing.setdefault(name, {})
        if len(waiting) >= MAX_ASKS or len(request) > MAX_ASK_BYTES:
            return None
        request_id = secrets.token_bytes(_ID_BYTES)
        reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        waiting[request_id] = reply
        try:
            async with asyncio.timeout(deadline_s):
                await self._send(f"{keys.ASK}/{name}/{self._name}", request_id + request)
                return await reply
        except (TimeoutError, EtcdError, StoppedError):
            return None
        finally:
            del waiting[request_id]

    def on_message(self, key: str, value: bytes) -> None:
        """Handle a heartbeat note, request or reply that the etcd watch has delivered."""
        match key.split("/"):
            case [keys.NOTE, sender]:
                self._last_notes[sender] = _ReceivedNote(
                    now(), value[1:], is_watch_stalled=any(value[:1])
                )
                if sender == self._name:
                    self._undelivered_notes = 0
            case [keys.ASK, self._name, sender]:
                self._on_request(sender, value)
            case [keys.REPLY, self._name, sender]:
                reply = self._outgoing.get(sender, {}).get(value[:_ID_BYTES])
                if reply is not None and not reply.done():
                    reply.set_result(value[_ID_BYTES:])
            case _:
                pass

    def _on_request(self, sender: str, value: bytes) -> None:
        # After a stale listing, the watch delivers writes again that it has delivered before.
        if value[:_ID_BYTES] not in self._handled:
            self._handled.append(value[:_ID_BYTES])
            self._incoming.put_nowait((sender, value))

    async def _answer_request(self, sender: str, value: bytes) -> None:
        reply = await self.answer(value[_ID_BYTES:])
        if len(reply) <= MAX_ASK_BYTES:
            with suppress(EtcdError):
                await self._send(f"{keys.REPLY}/{sender}/{self._name}", value[:_ID_BYTES] + reply)

    async def _send(self, key: str, value: bytes) -> None:
        # A removed server is never current, so it does not speak for a successor of the same name.
        await self._watcher.wait_until_current()
        await self._client.transact(self._keys.put(key, value))
