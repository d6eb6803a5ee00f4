"""Both ends of the link between the replica and a responder, over real Unix sockets."""

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from bench.support.fake_replica import Responder, listening
from wgmap.identifiers import PackedPrefix, TenantId
from wgmap.net import unix, unix_streams
from wgmap_cluster.state.rows import Tenant
from wgmap_cluster.stream.messages import (
    MAX_BATCH_BYTES,
    MAX_BUFFERED_BYTES,
    SOCKET_NAME,
    Attach,
    BarrierDone,
    Frame,
    Lease,
    ResponderNote,
    StreamLink,
    ToFollower,
    ToReplica,
    connect,
)

NOTE = ResponderNote({"n" * 60_000: 1})


class Pair:
    """The replica's and the responder's ends of a connected link."""

    def __init__(self, replica: Responder, responder: StreamLink[ToReplica, ToFollower]) -> None:
        self.replica = replica
        self.responder = responder


@pytest_asyncio.fixture
async def pair(tmp_path: Path) -> AsyncIterator[Pair]:
    async with listening(tmp_path) as came:
        responder = await connect(tmp_path / SOCKET_NAME)
        pair = Pair(await came.get(), responder)
        yield pair
        await pair.replica.close()
        await pair.responder.close()


async def test_messages_of_one_event_loop_iteration_arrive_in_order_as_one_batch(
    pair: Pair,
) -> None:
    rows = tuple(
        Tenant(TenantId(number), (PackedPrefix(bytes(17)),) * 5) for number in range(20_000)
    )
    sent = (Frame(5, rows, begins=True), Frame(5, ends=True), Lease(9.5))
    pair.replica.send(*sent)
    assert await pair.responder.receive() == sent, "however much: it is one message on the wire"
    await pair.replica.drain()
    for number in (1, 2):
        pair.replica.send(BarrierDone(number, ok=True))
    both = BarrierDone(1, ok=True), BarrierDone(2, ok=True)
    assert await pair.responder.receive() == both, "sent in one turn of the loop"


async def test_a_stalled_reader_keeps_the_buffer_bounded_and_loses_no_accepted_message(
    pair: Pair,
) -> None:
    taken = 0
    while pair.responder.send(NOTE):
        taken += 1
        assert taken < 100
        await asyncio.sleep(0)
    assert taken * 60_000 < 8 * MAX_BUFFERED_BYTES, "with what the kernel keeps"
    for _ in range(taken):
        assert await pair.replica.receive() == (NOTE,)
    await pair.responder.drain()
    assert pair.responder.send(Attach(1, b""))
    assert await pair.replica.receive() == (Attach(1, b""),)


async def test_closing_one_end_raises_eof_or_a_connection_error_at_the_other_end(
    pair: Pair,
) -> None:
    waiting = asyncio.create_task(pair.responder.receive())
    await pair.replica.close()
    with pytest.raises((EOFError, ConnectionError)):
        await waiting
    await pair.responder.close()
    assert not pair.responder.send(Attach(1, b""))


@pytest.mark.parametrize(
    "data", [b"\0\0\0\3abc", b"\0\0\0\1\x80", (MAX_BATCH_BYTES + 1).to_bytes(4)], ids=repr
)
async def test_malformed_data_on_the_link_raises_a_value_error(tmp_path: Path, data: bytes) -> None:
    async with listening(tmp_path) as came:
        _, writer = await unix_streams.connect(tmp_path / SOCKET_NAME)
        writer.write(data)
        replica = await came.get()
        with pytest.raises(ValueError, match=r"bytes of messages|MessagePack|Expected"):
            await replica.receive()
        await replica.close()
        writer.close()


async def test_connect_retries_until_the_replica_listens_even_at_a_long_socket_path(
    tmp_path: Path,
) -> None:
    folder = tmp_path / ("d" * 120)
    folder.mkdir()
    connecting = asyncio.create_task(connect(folder / SOCKET_NAME))
    done, _ = await asyncio.wait({connecting}, timeout=0.05)
    assert not done
    async with listening(folder) as came:
        responder = await connecting
        replica = await came.get()
        responder.send(Attach(1, b""))
        assert await replica.receive() == (Attach(1, b""),)
        await responder.close()
        await replica.close()


async def test_connect_retries_while_the_replicas_backlog_is_full(tmp_path: Path) -> None:
    path = tmp_path / SOCKET_NAME
    with unix.listen(path) as listener:
        listener.listen(0)
        with unix.connect(path, None):  # Linux queues one more than the backlog.
            connecting = asyncio.create_task(connect(path))
            done, _ = await asyncio.wait({connecting}, timeout=0.05)
            assert not done
            listener.accept()[0].close()
        responder = await connecting
        responder.send(Attach(1, b""))
        await responder.drain()
        with listener.accept()[0] as replica:
            assert replica.recv(1, socket.MSG_DONTWAIT)
        await responder.close()
