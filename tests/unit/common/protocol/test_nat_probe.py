"""The wire format of NAT probes and answers, and the rejection of invalid ones."""

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wgmap.addresses import Endpoint
from wgmap.protocol import nat_probe
from wgmap.protocol.nat_probe import Proof, Reflection, is_unchanged, mac_key, probe, read
from wgmap.wg.keys import PublicKey

SERVER = PublicKey(bytes(range(32)))
KEY = mac_key(SERVER)
NONCE = b"twelve bytes"
SEEN = Endpoint(ipaddress.ip_address("198.51.100.7"), 40001)

endpoints = st.builds(Endpoint, st.ip_addresses(), st.integers(1, 65535))
COOKIE = b"8 bytes!"


def answer(key: bytes, data: bytes, source: Endpoint, time: int) -> bytes | None:
    return nat_probe.answer(key, data, source, time, lambda *_: COOKIE)


@given(endpoints, st.integers(0, 2**64 - 1), st.binary(min_size=12, max_size=12))
def test_the_answer_to_a_probe_carries_the_source_endpoint_that_the_server_saw(
    seen: Endpoint, time: int, nonce: bytes
) -> None:
    reply = answer(KEY, probe(KEY, nonce), seen, time)
    assert reply is not None
    assert len(reply) <= len(probe(KEY, nonce)), "no amplification"
    address = seen.address
    if isinstance(address, ipaddress.IPv6Address):  # mapped addresses decode as IPv4
        address = address.ipv4_mapped or address
    assert read(reply, nonce) == Reflection(Endpoint(address, seen.port), time, COOKIE)


def test_probe_and_answer_match_the_documented_wire_format() -> None:
    data = probe(KEY, NONCE)
    assert data.hex() == "e3000000" + NONCE.hex() + 32 * "0" + data[32:].hex()
    reply = answer(KEY, data, SEEN, 1)
    assert reply is not None
    seen = "ffffffffffffffffffff0000" + "39cc9bf8"  # each bit of ::ffff:198.51.100.7 inverted
    assert (
        reply.hex() == f"e400{0xFFFF ^ 40001:04x}{NONCE.hex()}{seen}0000000000000001{COOKIE.hex()}"
    )
    assert len(reply) <= len(data), "nobody can make more of what he sends"


def test_a_quiet_probe_matches_the_documented_wire_format() -> None:
    data = probe(KEY, NONCE, SEEN)
    expected = "ffffffffffffffffffff0000" + "39cc9bf8"
    assert data[:32].hex() == f"e300{0xFFFF ^ 40001:04x}{NONCE.hex()}{expected}"
    assert len(data) == nat_probe.PROBE_BYTES


@given(endpoints)
def test_only_a_quiet_probe_from_its_expected_source_is_unchanged(source: Endpoint) -> None:
    quiet = probe(KEY, NONCE, source)
    other_address = type(source.address)(int(source.address) ^ 1)
    assert is_unchanged(quiet, source)
    assert not is_unchanged(quiet, Endpoint(other_address, source.port))
    assert not is_unchanged(quiet, Endpoint(source.address, source.port ^ 1))
    assert not is_unchanged(probe(KEY, NONCE), Endpoint(SEEN.address, source.port))


def test_a_message_of_another_type_or_length_is_not_an_unchanged_probe() -> None:
    quiet = probe(KEY, NONCE, SEEN)
    for data in (bytes((nat_probe.ANSWER,)) + quiet[1:], quiet[:20], quiet + b"\0"):
        assert not is_unchanged(data, SEEN)


def test_a_quiet_probe_gets_the_same_answer_as_any_other() -> None:
    """The answer and its cookie name the real source, whatever the probe expects."""
    claimed = Endpoint.parse("203.0.113.9:53")
    proved: list[Endpoint] = []

    def issue(_nonce: bytes, source: Endpoint) -> bytes:
        proved.append(source)
        return COOKIE

    reply = nat_probe.answer(KEY, probe(KEY, NONCE, claimed), SEEN, 1, issue)
    assert reply == answer(KEY, probe(KEY, NONCE), SEEN, 1)
    assert proved == [SEEN]


@pytest.mark.parametrize("at", range(48))
def test_a_tampered_probe_is_not_answered(at: int) -> None:
    data = bytearray(probe(KEY, NONCE))
    data[at] ^= 1
    assert answer(KEY, bytes(data), SEEN, 1) is None


def test_a_probe_for_another_server_has_no_answer() -> None:
    assert answer(mac_key(PublicKey(bytes(31) + b"x")), probe(KEY, NONCE), SEEN, 1) is None


@given(st.binary(max_size=60))
def test_random_bytes_are_accepted_neither_as_a_probe_nor_as_an_answer(data: bytes) -> None:
    assert answer(KEY, data, SEEN, 1) is None
    assert read(data, NONCE) is None


def test_an_answer_with_another_probes_nonce_is_ignored() -> None:
    reply = answer(KEY, probe(KEY, b"another one."), SEEN, 1)
    assert reply is not None
    assert read(reply, NONCE) is None


def test_proofs_are_decoded_as_encoded_and_their_number_is_limited() -> None:
    proofs = [Proof(at, b"the salt", COOKIE) for at in (SEEN, Endpoint.parse("[2001:db8::1]:9"))]
    data = nat_probe.encode_proofs(proofs)
    assert nat_probe.decode_proofs(4 * data) == 4 * proofs
    for invalid in (data[:-1], 5 * data):
        with pytest.raises(ValueError, match="proofs"):
            nat_probe.decode_proofs(invalid)
