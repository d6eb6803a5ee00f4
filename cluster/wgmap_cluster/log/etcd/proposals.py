"""Writes proposed commands to etcd. Their results come from the watcher, which applies them."""

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from wgmap_cluster.log.etcd import keys
from wgmap_cluster.log.etcd.client import Client, EtcdError
from wgmap_cluster.log.etcd.keys import Keys
from wgmap_cluster.log.etcd.watcher import Watcher
from wgmap_cluster.log.interface import Outcome, Proposal

# An entry is applied without a pause, in a time that is proportional to its size.
BATCH_BYTES = 32 * 1024
BATCH_COMMANDS = 256
MAX_QUEUED = 10_000


@dataclass(slots=True)
class _Pending:
    command: bytes
    result: asyncio.Future[Proposal]  # cancelled when the proposer has given up
    is_sent: bool = False

    def resolve(self, proposal: Proposal) -> None:
        if not self.result.done():
            self.result.set_result(proposal)

    def failure(self, reason: str) -> Proposal:
        return Proposal(Outcome.UNKNOWN if self.is_sent else Outcome.NOT_APPLIED, reason=reason)


class Proposals:
    """Writes proposals to etcd, one entry at a time, and batches those that arrive meanwhile."""

    def __init__(self, client: Client, layout: Keys, watcher: Watcher) -> None:
        self._client = client
        self._keys = layout
        self._watcher = watcher
        self._queue: deque[_Pending] = deque()
        self._has_work = asyncio.Event()
        self._sent: dict[str, list[_Pending]] = {}  # by the key of their entry

    async def propose(self, command: bytes, deadline_s: float) -> Proposal:
        """Queue a command, and wait until it is applied or until the deadline."""
        while self._queue and self._queue[0].result.done():
            self._queue.popleft()
        if len(self._queue) >= MAX_QUEUED:
            return Proposal(Outcome.NOT_APPLIED, reason="too many commands wait for etcd")
        pending = _Pending(command, asyncio.get_running_loop().create_future())
        self._queue.append(pending)
        self._has_work.set()
        try:
            async with asyncio.timeout(deadline_s):
                return await pending.result
        except TimeoutError:
            return pending.failure(str(self._client.recent_error() or "etcd is slow"))

    def on_entry(self, key: str, results: Sequence[Proposal]) -> None:
        """Hand the results of an entry to its proposers, if this server wrote it."""
        for pending, result in zip(self._sent.pop(key, ()), results, strict=False):
            pending.resolve(result)

    def abandon(self, reason: str) -> None:
        """Complete all pending proposals at once as failed or unknown."""
        for batch in (self._queue, *self._sent.values()):
            for pending in batch:
                pending.resolve(pending.failure(reason))

    async def run(self) -> None:
        """Write the queued commands until cancelled."""
        while True:
            await self._has_work.wait()
            await self._watcher.wait_until_current()
            self._sent = {key: batch for key, batch in self._sent.items() if _is_awaited(batch)}
            if batch := self._take_batch():
                await self._write(batch)
            else:
                self._has_work.clear()

    def _take_batch(self) -> list[_Pending]:
        batch: list[_Pending] = []
        size = 0
        while self._queue and size < BATCH_BYTES and len(batch) < BATCH_COMMANDS:
            pending = self._queue.popleft()
            if not pending.result.done():
                pending.is_sent = True
                batch.append(pending)
                size += len(pending.command)
        return batch

    async def _write(self, batch: list[_Pending]) -> None:
        """Retry writing a batch until etcd answers, or until no proposer waits any longer."""
        key = keys.new_entry_key(self._watcher.generation)
        self._sent[key] = batch
        commands = [pending.command for pending in batch]
        request = self._keys.append(key, commands, self._watcher.position)
        while _is_awaited(batch):
            try:
                response = await self._client.transact(request)
            except EtcdError as error:
                if error.is_refusal:
                    return  # The write that fills etcd's quota is refused, and applied.
                continue
            if not response.succeeded:
                # Either an earlier attempt has taken effect, or this server's view is wrong.
                self._watcher.list_again()
            return


def _is_awaited(batch: list[_Pending]) -> bool:
    return not all(pending.result.done() for pending in batch)
