"""The encryption of early messages: only the peer decrypts them, and altered ones are rejected."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.sim.agents.keys import key_of
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.data.early_crypto import Header, MessageType, Secrets, read_header

ONE, OTHER = key_of(1), key_of(2)
HEADER = Header(MessageType.PACKET, 7, 3 << 62 | 99)
# Made with the keys below; another one here means that agents of two versions don't understand
# each other's early packets.
MESSAGE = bytes.fromhex("e100000000000007c000000000000063")


def test_the_peer_decrypts_an_early_message_and_its_answer_is_decrypted_too() -> None:
    [asker] = Secrets(ONE).seals(HEADER.contact, OTHER.public, asked=True)
    [peer] = Secrets(OTHER).seals(HEADER.contact, ONE.public, asked=False)
    data = asker.seal(*HEADER[:2], b"packet")
    assert data[:16] == MESSAGE
    assert len(data) == 32 + len(b"packet")  # as much on top as WireGuard's own
    assert read_header(data) == HEADER
    assert peer.open(data) == b"packet"
    assert asker.open(peer.seal(*HEADER[:2], b"answer")) == b"answer"
    assert asker.open(data) is None  # each direction has its own key


@pytest.mark.parametrize("contact", [98, HEADER.contact])
@pytest.mark.parametrize("asked", [True, False])
def test_decryption_fails_with_another_contact_id_role_or_peer_key(
    contact: int, asked: bool
) -> None:
    [asker] = Secrets(ONE).seals(HEADER.contact, OTHER.public, asked=True)
    data = asker.seal(*HEADER[:2], b"packet")
    [peer] = Secrets(OTHER).seals(contact, ONE.public, asked=asked)
    assert (peer.open(data) is None) is (contact != HEADER.contact or asked)
    [third] = Secrets(key_of(3)).seals(contact, ONE.public, asked=asked)
    assert third.open(data) is None


@given(at=st.integers(0, 37), bit=st.integers(0, 7))
def test_a_message_with_any_flipped_bit_fails_authentication(at: int, bit: int) -> None:
    [asker] = Secrets(ONE).seals(HEADER.contact, OTHER.public, asked=True)
    [peer] = Secrets(OTHER).seals(HEADER.contact, ONE.public, asked=False)
    data = bytearray(asker.seal(*HEADER[:2], b"packet"))
    data[at] ^= 1 << bit
    assert peer.open(bytes(data)) is None


def test_both_own_data_keys_decrypt_messages_during_a_key_rotation() -> None:
    own, new = Secrets(ONE), key_of(5)
    own.add(new)
    assert own.seals(HEADER.contact, OTHER.public, asked=True)[0].open(b"x" * 40) is None
    for switched in (False, True):
        first, second = own.seals(HEADER.contact, OTHER.public, asked=True)
        for key, seal in (
            ((new, first), (ONE, second)) if switched else ((ONE, first), (new, second))
        ):
            [peer] = Secrets(OTHER).seals(HEADER.contact, key.public, asked=False)
            assert peer.open(seal.seal(*HEADER[:2], b"")) == b""
        own.switch()


@pytest.mark.parametrize("key", [bytes(32), b"\x01" + bytes(31)])
def test_a_low_order_public_key_yields_no_session_keys(key: bytes) -> None:
    assert Secrets(ONE).seals(HEADER.contact, PublicKey(key), asked=True) == []


@given(st.binary(max_size=64))
def test_parsing_arbitrary_bytes_as_a_header_raises_no_exception(data: bytes) -> None:
    header = read_header(data)
    assert header is None or len(data) >= 32
