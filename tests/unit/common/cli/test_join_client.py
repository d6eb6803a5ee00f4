"""Reassembly of a long answer to a join: the answer to a map server lists all other servers."""

import asyncio
import socket

from support.waiting import TIMEOUT_S
from wgmap.cli import join_client
from wgmap.protocol.parts import Reassembly, split


async def test_a_join_answer_is_reassembled_although_parts_of_another_are_interleaved() -> None:
    answer = b"ms1" * 2000
    host, servers = socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with host, servers:
        for datagram in (split(b"ms2" * 2000)[0], *split(answer)):
            servers.send(datagram)
        assert await asyncio.wait_for(join_client._receive(host, Reassembly()), TIMEOUT_S) == answer
