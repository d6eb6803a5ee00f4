"""The encoding of checks, of their answers and of stamps."""

import msgspec
import pytest

from wgmap.identifiers import PeerId
from wgmap.lisp.records import STAMP_BYTES
from wgmap.lisp.sync_token import SYNC_TOKEN_BYTES
from wgmap.protocol import checks, parts
from wgmap.protocol.checks import PAGE_PEERS, Check, CheckAnswer, stamp_of
from wgmap.protocol.parts import PACKET_BYTES

LARGEST = (1 << 64) - 1
TOKEN = bytes(range(SYNC_TOKEN_BYTES))
STAMP = b"s" * STAMP_BYTES


def packed(*fields: object) -> bytes:
    return checks.MESSAGE + msgspec.msgpack.encode(fields)


def test_a_full_page_and_its_answer_round_trip_and_the_page_needs_no_parts() -> None:
    check = Check(LARGEST, TOKEN, PAGE_PEERS * (PeerId(LARGEST),), registration=STAMP)
    answer = CheckAnswer(LARGEST, STAMP, STAMP, PAGE_PEERS * (STAMP,), is_renewed=True)
    assert checks.decode_check(checks.encode(check)) == check
    assert checks.decode_answer(checks.encode(answer)) == answer
    assert len(parts.split(checks.encode(check))) == 1


def test_a_check_and_its_answer_have_fixed_encodings() -> None:
    check = Check(5, TOKEN, (PeerId(2), PeerId(300)))
    assert checks.encode(check).hex() == f"f772960105c418{TOKEN.hex()}9202cd012cc3c400"
    answer = CheckAnswer(5, STAMP, stamps=(b"", STAMP))
    stamp = f"c410{STAMP.hex()}"
    assert checks.encode(answer).hex() == f"f772960205{stamp}c40092c400{stamp}c2"


def test_a_field_of_a_later_version_is_skipped() -> None:
    assert checks.decode_check(packed(1, 5, TOKEN, (), True, b"", "new")) == Check(5, TOKEN, ())


MALFORMED_CHECKS = {
    "answer": checks.encode(CheckAnswer(5)),
    "no peers": packed(1, 5, TOKEN),
    "short token": packed(1, 5, TOKEN[1:], ()),
    "long token": packed(1, 5, TOKEN + b"x", ()),
    "too many peers": packed(1, 5, TOKEN, (PAGE_PEERS + 1) * (2,)),
    "name for an ID": packed(1, 5, TOKEN, ("a2",)),
    "long stamp": packed(1, 5, TOKEN, (), True, STAMP + b"x"),
    "longer than a packet": packed(1, 5, TOKEN, (), True, b"", bytes(PACKET_BYTES)),
    "trailing byte": packed(1, 5, TOKEN, ()) + b"\0",
}
MALFORMED_ANSWERS = {
    "check": checks.encode(Check(5, TOKEN, ())),
    "short incarnation": packed(2, 5, STAMP[1:]),
    "long stamp": packed(2, 5, STAMP, b"", (STAMP + b"x",)),
    "too many stamps": packed(2, 5, STAMP, b"", (PAGE_PEERS + 1) * (b"",)),
    "longer than a packet": packed(2, 5, STAMP, b"", (), False, bytes(PACKET_BYTES)),
}


@pytest.mark.parametrize("case", MALFORMED_CHECKS)
def test_a_malformed_check_is_rejected(case: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        checks.decode_check(MALFORMED_CHECKS[case])


@pytest.mark.parametrize("case", MALFORMED_ANSWERS)
def test_a_malformed_answer_is_rejected(case: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        checks.decode_answer(MALFORMED_ANSWERS[case])


def test_values_that_differ_only_in_their_boundaries_or_types_have_other_stamps() -> None:
    values = [("ab", "c"), ("a", "bc"), (b"ab", "c"), ("ab", None), ("ab", ""), (("ab", "c"),)]
    assert len({stamp_of(*each) for each in values}) == len(values)
