"""Long messages are reassembled, and incomplete ones use only their sender's quota."""

import random
from collections import Counter
from itertools import count

import pytest

from wgmap.identifiers import TenantId
from wgmap.protocol import parts
from wgmap.protocol.parts import Reassembly, split

LONG = random.Random(1).randbytes(1000)
FIRST, SECOND, THIRD = split(LONG)
INDEX_OFFSET = 18  # in a part; the number of parts follows
_numbers = count()


def numbered(index: int, total: int) -> bytes:
    return FIRST[:INDEX_OFFSET] + index.to_bytes(2) + total.to_bytes(2) + b"content"


def begin_messages(reassembly: Reassembly, messages: int, senders: int, tenant: int) -> None:
    for each in range(messages):
        part = parts.MESSAGE + next(_numbers).to_bytes(16) + FIRST[INDEX_OFFSET:]
        assert reassembly.add(part, each % senders, TenantId(tenant)) is None


@pytest.mark.parametrize("size", [0, 1232, 1233, 2420, 2421, parts.MAX_MESSAGE_BYTES])
def test_a_message_arrives_once_whatever_the_order_of_its_parts(size: int) -> None:
    rng = random.Random(size)
    message = rng.randbytes(size)
    datagrams = split(message, parts.PACKET_BYTES)
    assert len(datagrams) == parts.packet_count(size)
    assert max(map(len, datagrams)) <= 1232
    rng.shuffle(datagrams)
    reassembly = Reassembly()
    results = [reassembly.add(datagram, "a") for datagram in datagrams]
    assert results == [None] * (len(datagrams) - 1) + [message]
    assert not reassembly._shares


def test_a_retransmission_supplies_missing_parts_only_for_the_same_sender() -> None:
    reassembly = Reassembly()
    for part, sender in ((FIRST, "a"), (THIRD, "a"), (SECOND, "b"), (FIRST, "a")):
        assert reassembly.add(part, sender) is None
    assert reassembly.add(SECOND, "a") == LONG


@pytest.mark.parametrize(
    "datagrams",
    [
        pytest.param([parts.MESSAGE], id="no header"),
        pytest.param([FIRST.ljust(parts.PACKET_BYTES + 1)], id="long part"),
        pytest.param([numbered(2, 2)], id="index"),
        pytest.param([numbered(0, parts.MAX_PARTS + 1)], id="number"),
        pytest.param([FIRST, SECOND[:-1], THIRD], id="digest"),
        pytest.param(split(bytes(parts.MAX_MESSAGE_BYTES + 1)), id="long message"),
    ],
)
def test_malformed_parts_are_counted_and_not_held(datagrams: list[bytes]) -> None:
    counters = Counter[str]()
    reassembly = Reassembly(counters)
    assert {reassembly.add(datagram, "a") for datagram in datagrams} == {None}
    assert (len(reassembly), counters) == (0, {"parts_malformed": 1})


@pytest.mark.parametrize(
    ("senders", "tenant", "share"),
    [(1, 0, parts.MAX_HELD_PER_SENDER), (1000, 7, parts.MAX_HELD_PER_TENANT)],
    ids=["a neighbour", "another tenant"],
)
def test_a_flood_of_incomplete_messages_evicts_only_the_flooders_parts(
    senders: int, tenant: int, share: int
) -> None:
    counters = Counter[str]()
    reassembly = Reassembly(counters)
    reassembly.add(FIRST, "honest")
    reassembly.add(SECOND, "honest")
    begin_messages(reassembly, parts.MAX_HELD, senders, tenant)
    assert reassembly.add(THIRD, "honest") == LONG
    assert (len(reassembly), counters["parts_evicted"]) == (share, parts.MAX_HELD - share)


def test_a_full_reassembly_buffer_keeps_a_message_whose_parts_keep_arriving(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(parts, "MAX_HELD", 100)
    reassembly = Reassembly()
    results = []
    for tenant, part in enumerate(split(LONG), start=1):
        begin_messages(reassembly, 90, 1, tenant)
        results.append(reassembly.add(part, "honest"))
        assert len(reassembly) <= 100
    assert results == [None, None, LONG]


def test_the_longest_message_arrives_in_parts_that_fit_the_lowest_path_mtu() -> None:
    message = bytes(parts.MAX_MESSAGE_BYTES)
    datagrams = split(message)
    inner_bytes = 48 + max(map(len, datagrams))
    assert inner_bytes + -inner_bytes % 16 + 60 <= 552  # with WireGuard's padding and headers
    reassembly = Reassembly()
    reassembly.add(split(message, parts.PACKET_BYTES)[-1], "a")
    assert [reassembly.add(datagram, "a") for datagram in datagrams][-1] == message
