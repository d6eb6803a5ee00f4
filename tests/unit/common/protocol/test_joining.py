"""Invitations and join messages survive a round trip, and invalid ones are rejected."""

import re
import textwrap
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from wgmap.addresses import HostPort
from wgmap.protocol.joining import (
    Invitation,
    InvitationError,
    InvitedServer,
    JoinAnswer,
    Request,
    Status,
    decode,
    encode,
    read,
)
from wgmap.wg.keys import PrivateKey

SERVERS = tuple(
    InvitedServer(bytes(PrivateKey(bytes([n]) * 32).public), (HostPort(f"192.0.2.{n}", 51822),), n)
    for n in (1, 2, 3)
)
INVITATION = Invitation(b"s" * 16, 1_800_000_000, 2, 0xFD77_676D_6170_0000, SERVERS)


def test_an_invitation_is_one_word_and_survives_inserted_line_breaks() -> None:
    word = INVITATION.write()
    assert re.fullmatch(r"wgmap1[A-Za-z0-9_-]{1,280}", word)
    assert read(f" {word[:80]}\n{word[80:]}\r\n") == INVITATION
    server = INVITATION.servers[1]
    assert server.endpoints[0] == HostPort.parse("192.0.2.2:51822")
    assert str(INVITATION.control_address(server)) == "fd77:676d:6170::2"


@pytest.mark.parametrize("width", [1000, 72, 20])
@pytest.mark.parametrize("quote", ["", "> ", ">> "])
@pytest.mark.parametrize(
    "text",
    [
        "`{0}`",
        '"{0}".',
        "\ufeff{0}\r\n",
        "Hello,\n\nplease paste this on wgmap1:\n\n{0}\nKind regards\n-- \nSupport",
        "Again: {0}\n\nOn Monday you wrote:\n{0}",
    ],
)
def test_an_invitation_is_found_in_a_mail_or_a_chat(text: str, quote: str, width: int) -> None:
    lines = textwrap.wrap(INVITATION.write(), width)
    assert read(textwrap.indent(text.format("\n".join(lines)), quote)) == INVITATION


@pytest.mark.parametrize(("length", "cause"), [(None, "several invitations"), (80, "incomplete")])
def test_a_text_with_another_invitation_is_refused(length: int | None, cause: str) -> None:
    other = replace(INVITATION, secret=b"o" * 16).write()[:length]
    with pytest.raises(InvitationError, match=cause):
        read(f"{other}\n> {INVITATION.write()}")


def test_each_tunnel_of_an_invitation_has_its_own_derived_key() -> None:
    first, other = INVITATION.private_keys()
    assert first.public != other.public
    assert INVITATION.private_keys()[0].public == first.public


@given(st.integers(6, 200), st.characters(codec="ascii", categories=("L", "N")))
def test_a_damaged_invitation_is_rejected_as_incomplete(position: int, letter: str) -> None:
    word = INVITATION.write()
    position = min(position, len(word) - 2)
    damaged = word[:position] + letter + word[position + 1 :]
    for text in (word[:position], *([damaged] if damaged != word else [])):
        with pytest.raises(InvitationError, match="incomplete: copy the whole line again"):
            read(text)


def test_text_without_the_invitation_prefix_is_rejected() -> None:
    with pytest.raises(InvitationError, match="this is not an invitation: no word starts"):
        read("hello")


@pytest.mark.parametrize(
    "message", [Request(b"k" * 32, "web1"), JoinAnswer(Status.JOINED, "name = 1")]
)
def test_join_messages_round_trip_and_invalid_ones_raise_value_error(
    message: Request | JoinAnswer,
) -> None:
    data = encode(message)
    assert data[0] >> 4 == 15, "RFC 9304: a shared extension message"
    assert decode(data, type(message)) == message
    for damaged in (data[:-1], b"\x10" + data[1:], data + b"!", b""):
        with pytest.raises(ValueError):  # noqa: PT011  # whichever
            decode(damaged, type(message))


@given(st.binary(max_size=40), st.sampled_from((b"", b"\x91" * 5000)))
def test_unknown_trailing_fields_of_a_join_request_are_skipped_or_rejected(
    rest: bytes, nested: bytes
) -> None:
    request = Request(b"k" * 32, "web1")
    data = encode(request)
    with suppress(ValueError):
        assert decode(data[:2] + b"\x93" + data[3:] + nested + rest, Request) == request
