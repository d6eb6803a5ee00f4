"""The LISP corpus matches the test vectors, and no input of a fuzzing corpus breaks its parser."""

from pathlib import Path

import pytest

from fuzz.make_corpus import seeds
from support.properties.files import check_file
from support.properties.hostile_peer import check_siege
from support.properties.lisp import check_bytes
from support.properties.uapi import accept, check_answer

CORPUS = Path(__file__).parent / "corpus"
FILES = sorted(CORPUS.iterdir())
ANSWERS = sorted((Path(__file__).parent / "uapi").iterdir())
SIEGES = Path(__file__).parent / "hostile"
# What each input is there for: a counter of the responder, or of ``Siege.reached``.
REACHES = {
    "early-packet": "delivered",
    "early-packet-with-a-foreign-source": "spoofed",
    "early-packet-of-the-victim": "read",
    "stolen-cookie": "registration.endpoints_rejected",
    "expired-cookie": "registration.endpoints_rejected",
    "redirected-cookie": "registration.endpoints_rejected",
    "guessed-cookie": "registration.endpoints_rejected",
    "extension-message": "extension",
    "foreign-key": "rejected.data_key_taken",
    "foreign-prefix": "rejected.not_owner",
    "join": "joined",
    "name": "name",
    "prefixes-change-faster-than-notifications": "notification.coalesced",
    "refresh": "refresh.received",
    "unusable-key-before-revocation": "known",
}


def test_every_test_vector_is_in_the_seed_corpus() -> None:
    present = {path.name: path.read_bytes() for path in FILES}
    assert {name: present.get(name) for name in seeds()} == seeds()


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.name)
def test_no_corpus_input_breaks_the_lisp_codec(path: Path) -> None:
    check_bytes(path.read_bytes())


@pytest.mark.parametrize("path", ANSWERS, ids=lambda path: path.name)
def test_no_corpus_input_breaks_the_uapi_parser(path: Path) -> None:
    check_answer(path.read_bytes())


def test_the_uapi_parser_accepts_some_corpus_inputs() -> None:
    accepted = {path.name for path in ANSWERS if accept(path.read_bytes()) is not None}
    assert accepted == {"one-peer", "two-peers-with-zone", "empty", "key-in-capitals"}


@pytest.mark.parametrize("path", sorted(SIEGES.iterdir()), ids=lambda path: path.name)
def test_no_corpus_input_of_a_hostile_peer_breaks_an_invariant(path: Path) -> None:
    reached = check_siege(path.read_bytes())
    assert reached[REACHES[path.name]], "the input no longer does what its name says"


def test_no_file_breaks_a_reader_and_the_imports_find_rows_in_theirs() -> None:
    files = (Path(__file__).parent / "files").iterdir()
    imported = {path.name for path in files if check_file(path.read_bytes())}
    assert imported >= {"english.csv", "german.csv", "hub.conf", "peers.jsonl"}


def test_the_checks_of_a_hostile_peer_get_stamps() -> None:
    assert any(check_siege(path.read_bytes())["stamp"] for path in sorted(SIEGES.iterdir()))
