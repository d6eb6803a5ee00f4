"""Writes snapshots of the state machine to etcd, in chunks, and reads them."""

import asyncio
import secrets
from collections.abc import Iterable
from itertools import islice

from aetcd import rpc

from wgmap_cluster.log.etcd import keys
from wgmap_cluster.log.etcd.client import Client, EtcdError
from wgmap_cluster.log.etcd.keys import HistoryError, Keys, Snapshot, Summary
from wgmap_cluster.log.etcd.position import Position

# A chunk has at most 64 KiB. Small writes let entries and notes through between them.
CHUNKS_PER_WRITE = 4
CHUNKS_PER_READ = 16


async def write(
    client: Client, layout: Keys, state: Iterable[bytes], position: Position, generation: int
) -> bool:
    """Write the ``state`` at ``position`` as the snapshot that ends ``generation``.

    Returns False if another server was faster, or if etcd refuses. Of two writers, the winner
    deletes the chunks of the loser, and the loser can add none after that.
    """
    name = secrets.token_hex(8)
    chunks = iter(state)
    count = 0
    size = 0
    while batch := await asyncio.to_thread(list, islice(chunks, CHUNKS_PER_WRITE)):
        named = [(keys.chunk_key(name, number), chunk) for number, chunk in enumerate(batch, count)]
        if not await _write_with_retry(client, layout.put_chunks(named, generation)):
            return False
        count += len(batch)
        size += sum(map(len, batch))
    snapshot = Snapshot(position, name, count, size)
    return await _write_with_retry(client, layout.commit_snapshot(snapshot, generation))


async def _write_with_retry(client: Client, request: rpc.TxnRequest) -> bool:
    """Retry a write until etcd answers, and return whether the last attempt took effect."""
    while True:
        try:
            response = await client.transact(request)
        except EtcdError as error:
            if error.is_refusal:
                return False
        else:
            return bool(response.succeeded)


async def read(client: Client, layout: Keys, summary: Summary) -> list[bytes]:
    """Read the chunks of the current snapshot from etcd. Raises EtcdError and HistoryError."""
    snapshot = summary.snapshot
    names = (keys.chunk_key(snapshot.name, number) for number in range(snapshot.pieces))
    chunks: list[bytes] = []
    while batch := list(islice(names, CHUNKS_PER_READ)):
        response = await client.read_part(layout.read_keys(batch, summary.revision))
        chunks += (pair.value for pair in keys.pairs_of(response))
    if (len(chunks), sum(map(len, chunks))) != (snapshot.pieces, snapshot.size):
        raise HistoryError("its snapshot is incomplete")
    return chunks
