"""Accepting clients: without free descriptors, in a flood, and while the server stops."""

import asyncio
import contextlib
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.waiting import wait_until
from wgmap.daemon import tcp_listener
from wgmap_chaos.faults.descriptors import limited

# This program serves a unix socket with stock asyncio ("plain") or with our listener, and prints
# its log.
SERVER = """
import asyncio, socket, sys
from pathlib import Path
from wgmap.daemon import log
from wgmap.daemon.stream_server import StreamServer

async def serve(reader, writer):
    writer.write(await reader.read(1))

async def main(path, how):
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(path)
    if how == "plain":
        await asyncio.start_server(serve, sock=listener)
    else:
        await StreamServer(serve, 50, 1 << 10, log.Logger("test")).start(listener)
    print("ready", flush=True)
    await asyncio.Event().wait()

log.setup("test")
asyncio.run(main(*sys.argv[1:]))
"""
CLIENTS = 12
SERVED = 3
SAYS = {"plain": "Traceback", "ours": "a client cannot be accepted"}
MAX_LINES = 5  # one a second


@pytest.mark.slow
@pytest.mark.parametrize("how", ["plain", "ours"])
def test_running_out_of_descriptors_logs_few_lines_and_all_clients_are_served_later(
    tmp_path: Path, how: str
) -> None:
    path = tmp_path / "socket"
    log = tmp_path / "log"
    with serving(path, log, how) as pid, contextlib.ExitStack() as clients:
        with limited([pid], spare=SERVED):
            connected = [clients.enter_context(connect(path)) for _ in range(CLIENTS)]
            assert [answered(client) for client in connected[:SERVED]] == [True] * SERVED
            wait_until(lambda: SAYS[how] in log.read_text(), "it says so")
            if how == "plain":  # if this fails, asyncio has been fixed
                wait_until(lambda: log.read_text().count(SAYS[how]) > 50, "it says so too often")
        assert all(answered(client) for client in connected[SERVED:])  # none was turned away
    if how == "ours":
        assert len(log.read_text().splitlines()) <= MAX_LINES


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        yield listener


async def test_a_cancelled_accept_does_not_drop_a_waiting_client(listener: socket.socket) -> None:
    accepting = asyncio.create_task(tcp_listener.accept(listener))
    await asyncio.wait([accepting], timeout=0.01)
    with socket.create_connection(listener.getsockname()) as client:
        # This runs in the loop iteration that finds the client, before the socket's reader.
        asyncio.get_running_loop().call_soon(accepting.cancel)
        with pytest.raises(asyncio.CancelledError):
            await accepting
        accepted, source = listener.accept()
        with accepted:
            assert source == client.getsockname()


async def test_accept_yields_to_other_tasks_even_if_a_client_is_waiting(
    listener: socket.socket,
) -> None:
    has_run = asyncio.Event()
    with socket.create_connection(listener.getsockname()):
        asyncio.get_running_loop().call_soon(has_run.set)
        accepted, _ = await tcp_listener.accept(listener)
        accepted.close()
    assert has_run.is_set()


@contextlib.contextmanager
def serving(path: Path, log: Path, how: str) -> Iterator[int]:
    argv = [sys.executable, "-c", SERVER, str(path), how]
    with (
        log.open("w") as file,
        subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=file) as process,
    ):
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"ready\n"
            yield process.pid
        finally:
            process.kill()


def connect(path: Path) -> socket.socket:
    client = socket.socket(socket.AF_UNIX)
    client.settimeout(10)
    client.connect(str(path))
    return client


def answered(client: socket.socket) -> bool:
    client.send(b"x")
    return client.recv(1) == b"x"
