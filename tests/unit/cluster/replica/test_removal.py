"""A server without a leader asks the others whether it was removed."""

import asyncio
import socket
from contextlib import closing

import pytest
from msgspec.structs import replace

from support.builders.state_machine import server
from wgmap.protocol import search
from wgmap.protocol.cluster_key import ClusterKey
from wgmap_cluster.membership.endpoints import invited_server
from wgmap_cluster.replica.removal import is_removed
from wgmap_cluster.state.rows import ServerEndpoint, SigningKey
from wgmap_cluster.state.state import State

SECRET = bytes(range(32))
KEY = ClusterKey.of(1, SECRET)


@pytest.mark.parametrize(
    ("listed", "secret", "successor", "expected"),
    [
        pytest.param((1,), SECRET, 0, True, id="missing"),
        pytest.param((1, 2), SECRET, 0, False, id="listed"),
        pytest.param((1,), bytes(32), 0, False, id="forged"),
        pytest.param((1,), SECRET, 2, False, id="retired key"),
    ],
)
async def test_a_server_counts_as_removed_only_if_a_validly_signed_server_list_omits_it(
    listed: tuple[int, ...],
    secret: bytes,
    successor: int,
    expected: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(search, "WINDOW_S", 0.5)
    with closing(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as udp:
        udp.bind(("127.0.0.1", 0))

        def answer() -> None:
            data, source = udp.recvfrom(search.QUERY_BYTES)
            query = search.read_query(data, lambda _: KEY)
            assert query is not None
            servers = [invited_server(server(number)) for number in listed]
            udp.sendto(search.answer_with_servers(query, secret, servers), source)

        state = State()
        state.put(replace(server(1), endpoints=(ServerEndpoint(*udp.getsockname()),)))
        state.put(SigningKey(KEY.number, KEY.public, b"", SECRET, successor))
        loop = asyncio.get_running_loop()
        loop.add_reader(udp, answer)
        try:
            assert await is_removed(state, server(2)) is expected
        finally:
            loop.remove_reader(udp)
