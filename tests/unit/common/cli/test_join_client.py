"""Reading an invitation from a terminal, and reassembling a long answer to a join."""

import asyncio
import io
import os
import select
import socket
import textwrap

import pytest

from support.waiting import TIMEOUT_S
from wgmap.addresses import HostPort
from wgmap.cli import join_client
from wgmap.errors import ConfigError
from wgmap.protocol.joining import Invitation, InvitedServer
from wgmap.protocol.parts import Reassembly, split
from wgmap.wg.keys import PrivateKey

SERVER = InvitedServer(bytes(PrivateKey(b"k" * 32).public), (HostPort("192.0.2.1", 51822),), 1)
INVITATION = Invitation(b"s" * 16, 1_800_000_000, 2, 0xFD77_676D_6170_0000, (SERVER,))
WRAPPED = "\n".join(textwrap.wrap(INVITATION.write(), 40))


@pytest.fixture
def keyboard(monkeypatch):
    """The other end of a terminal that is standard input."""
    master, slave = os.openpty()
    with os.fdopen(master, "wb", buffering=0) as keys, os.fdopen(slave) as terminal:
        monkeypatch.setattr("sys.stdin", terminal)
        yield keys


def test_a_pasted_mail_leaves_no_line_for_the_shell(keyboard) -> None:
    keyboard.write(f"Hello,\n\n{WRAPPED}\n\nKind regards\n".encode())
    assert join_client.read_invitation("wgmap invite") == INVITATION
    assert not select.select([join_client.sys.stdin], [], [], 0)[0]


def test_the_prompt_waits_for_the_last_line_of_a_wrapped_invitation(keyboard, monkeypatch) -> None:
    def press_enter(prompt: str) -> None:
        if "the rest" in prompt:
            keyboard.write(b"\n")

    monkeypatch.setattr("sys.stderr", io.StringIO())
    monkeypatch.setattr("sys.stderr.write", press_enter)
    keyboard.write(WRAPPED.encode())
    assert join_client.read_invitation("wgmap invite") == INVITATION
    keyboard.write(f"{INVITATION.write()[:80]}\n".encode())
    with pytest.raises(ConfigError, match="incomplete"):
        join_client.read_invitation("wgmap invite")


def test_an_endless_text_is_refused_with_the_limit(monkeypatch) -> None:
    padded = WRAPPED + " " * join_client.MAX_INPUT
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(padded.encode())))
    with pytest.raises(ConfigError, match="more than 65,536 characters"):
        join_client.read_invitation("wgmap invite")


async def test_a_join_answer_is_reassembled_although_parts_of_another_are_interleaved() -> None:
    answer = b"ms1" * 2000
    host, servers = socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with host, servers:
        for datagram in (split(b"ms2" * 2000)[0], *split(answer)):
            servers.send(datagram)
        assert await asyncio.wait_for(join_client._receive(host, Reassembly()), TIMEOUT_S) == answer
