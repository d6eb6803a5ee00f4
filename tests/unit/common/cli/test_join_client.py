"""The answer to a join may be long: that to a server lists all others."""

import asyncio
import socket

from support.waiting import TIMEOUT_S
from wgmap.cli import join_client
from wgmap.protocol.parts import Reassembly, split


async def test_an_answer_is_put_together_among_the_parts_of_another() -> None:
    answer = b"ms1" * 2000
    host, servers = socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with host, servers:
        for datagram in (split(b"ms2" * 2000)[0], *split(answer)):
            servers.send(datagram)
        assert await asyncio.wait_for(join_client._receive(host, Reassembly()), TIMEOUT_S) == answer
