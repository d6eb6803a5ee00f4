"""Connections between servers, where the test plays the other end."""

import asyncio
import errno
import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import msgpack
import pytest

from support.builders.log_cluster import ListMachine
from support.builders.raft_cluster import Cluster, loopback_members
from support.waiting import TIMEOUT_S, eventually
from wgmap_cluster.log.raft.log import RaftLog
from wgmap_cluster.log.raft.messages import PublishedNote, encode
from wgmap_cluster.log.raft.transport import MeshTransport


async def test_a_large_frame_directly_after_the_hello_is_accepted(tmp_path: Path) -> None:
    """A leader sends missing entries at once, so one read may return the hello and the entries."""
    other, own = loopback_members(2)
    hello = msgpack.packb(["wgmap-raft", [2, 2], other.name, own.name, bytes(8)])
    note = b"x" * 4000
    frames = [
        len(data).to_bytes(4, "little") + data for data in (hello, encode(PublishedNote(note)))
    ]
    writers: list[asyncio.StreamWriter] = []

    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        await reader.readexactly(4)
        writer.write(b"".join(frames))

    host, port = other.address.rsplit(":", 1)
    log = RaftLog(own.name, [other, own], tmp_path, ListMachine())
    async with await asyncio.start_server(greet, host, int(port)):
        await log.start()
        await eventually(lambda: log.status().others[other.name].note == note)
        for writer in writers:
            writer.close()
        await log.stop()


@pytest.mark.skipif(os.geteuid() != 0, reason="a filter on a TCP socket may need CAP_NET_ADMIN")
async def test_a_server_out_of_file_descriptors_listens_again_once_some_are_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server ran out of descriptors just when its interface was recreated."""
    own, other = loopback_members(2)
    log = RaftLog(own.name, [own, other], tmp_path, ListMachine(), bind_device="lo")
    await log.start()
    attempts: list[None] = []

    def none_left(_self: MeshTransport) -> NoReturn:
        attempts.append(None)
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patch:
        patch.setattr(MeshTransport, "_socket", none_left)
        monkeypatch.setattr(socket, "if_nametoindex", lambda _: 99)
        await eventually(lambda: bool(attempts))
    host, port = own.address.rsplit(":", 1)

    def listens() -> bool:
        with socket.socket() as client:
            return client.connect_ex((host, int(port))) == 0

    await eventually(listens)
    await log.stop()


async def test_the_round_trip_of_a_connection_is_measured(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2)
    await cluster.start()
    transport = cluster.logs["ms1"]._transport
    await eventually(lambda: 0 < transport.round_trip_s("ms2") < 1)
    await cluster.stop()
    assert transport.round_trip_s("ms2") == 0


@pytest.mark.parametrize("turns", range(5))
async def test_a_stop_closes_a_connection_that_is_being_accepted(
    tmp_path: Path, turns: int
) -> None:
    own, other = loopback_members(2)
    log = RaftLog(own.name, [own, other], tmp_path, ListMachine())
    await log.start()
    host, port = own.address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), TIMEOUT_S) as client:
        for _ in range(turns):
            await asyncio.sleep(0)
        await log.stop()
        with suppress(ConnectionResetError):
            assert client.recv(1) == b""
