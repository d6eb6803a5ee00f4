"""A client that misbehaves cannot keep a file descriptor of the server."""

import asyncio
import select
import socket
from pathlib import Path

import pytest

from support.waiting import eventually
from wgmap.daemon import stream_server
from wgmap.daemon.log import Logger
from wgmap.daemon.stream_server import StreamServer
from wgmap.errors import ConflictError
from wgmap.net import unix

ANSWER = bytes(1 << 20)  # more than the kernel keeps for a client


async def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(ANSWER)


async def test_a_response_larger_than_the_socket_buffer_is_delivered_without_an_error(
    tmp_path: Path,
) -> None:
    """Such as the status of an agent with a thousand peers; an error here would end the agent."""
    served: list[asyncio.Task[None] | None] = []

    async def noting(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        served.append(asyncio.current_task())
        await answer(reader, writer)

    server = StreamServer(noting, 1, 1024, Logger("test"))
    await server.start(unix.listen(tmp_path / "socket"))
    with unix.connect(tmp_path / "socket", 30) as client, client.makefile("rb") as file:
        assert await asyncio.to_thread(file.read) == ANSWER
    [task] = filter(None, served)
    await task
    await server.close()


async def test_a_client_that_does_not_read_its_response_is_disconnected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_server, "CLOSE_TIMEOUT_S", 0.1)

    server = StreamServer(answer, 1, 1024, Logger("test"))
    await server.start(unix.listen(tmp_path / "socket"))
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(tmp_path / "socket"))
        poll = select.poll()
        poll.register(client, 0)
        await eventually(lambda: bool(poll.poll(0)), "it is closed")
    await server.close()


async def test_closing_the_server_with_a_connected_client_logs_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    server = StreamServer(answer, 1, 1024, Logger("test"))
    await server.start(unix.listen(tmp_path / "socket"))
    with unix.connect(tmp_path / "socket", 30) as client:
        await asyncio.to_thread(client.recv, 1)
        await server.close()
    assert not caplog.records


def test_a_unix_socket_with_a_full_backlog_is_not_replaced_as_stale(tmp_path: Path) -> None:
    with unix.listen(tmp_path / "socket") as busy, socket.socket(socket.AF_UNIX) as client:
        busy.listen(0)
        client.connect(str(tmp_path / "socket"))
        with pytest.raises(ConflictError):
            unix.listen(tmp_path / "socket")
