"""The responder's answers, compared with a simple model of the tables."""

import ipaddress
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from support.builders.tables import (
    Network,
    control,
    enrolled,
    mapped,
    record,
    replies,
    sent,
)
from wgmap.addresses import prefix_from_bytes
from wgmap.identifiers import PeerId
from wgmap.lisp.messages import Record
from wgmap.lisp.records import STAMP_BYTES
from wgmap_cluster.responder.actions import Send
from wgmap_cluster.state.rows import Mapping

PEERS = ("a1", "a2", "a3")
HOSTS = ("10.66.1.1/32", "10.66.1.200/32", "10.66.2.1/32", "fd66::1/128", "fd66::2/128")
EIDS = (
    "10.66.1.1",
    "10.66.1.200",
    "10.66.1.201",
    "10.66.2.1",
    "10.66.9.9",
    "192.0.2.1",
    "fd66::1",
    "fd66::2",
    "fd66::3",
    "2001:db8::1",
    "fd77:676d:6170::1001",
)


def expected(rows: dict[str, Mapping], eid: str) -> list[Record] | None:
    """Return the records of the peer with the longest match, or None if no prefix matches."""
    address = ipaddress.ip_address(eid)
    around = [p for p in rows if address in ipaddress.ip_network(p)]
    best = max(around, key=lambda p: ipaddress.ip_network(p).prefixlen, default=None)
    if best is None:
        return None
    peer = rows[best].peer
    first, *others = (row for row in rows.values() if row.peer == peer)
    keyless = (record(structs.replace(row, data_key=b"")) for row in others)
    records = replace(record(first), peer_name=f"a{peer}"), *keyless
    return [replace(each, peer_id=PeerId(peer)) for each in records]


def _bytes_of(text: str) -> bytes:
    network = ipaddress.ip_network(text)
    return bytes((network.prefixlen,)) + network.network_address.packed


@given(
    st.lists(st.tuples(st.sampled_from(PEERS[1:]), st.sampled_from(HOSTS), st.integers(1, 9))),
    st.sampled_from(EIDS[:-1]),
    st.booleans(),
)
def test_hosts_are_answered_with_all_records_of_their_peer(
    many: list[tuple[str, str, int]], eid: str, fresh: bool
) -> None:
    network = Network(enrolled("a1", *HOSTS), enrolled("a2", "10.9.2.0/24"), enrolled("a3"))
    rows: dict[str, Mapping] = {}
    for name, where, version in many:
        row = mapped(name, where, version=version)
        network.change(row)
        if where in rows and rows[where].peer != row.peer:
            del rows[where]  # it becomes the last of its new peer
        rows[where] = row
    network.lease(10.0 if fresh else -1.0)
    (reply,) = replies(network.ask("a1", str(ipaddress.ip_network(eid))))
    records = expected(rows, eid)
    if records is None:
        assert [record.locators for record in reply.records] == [()]
        covered = prefix_from_bytes(_bytes_of(str(reply.records[0].eid.prefix)))
        assert not any(covered.overlaps(ipaddress.ip_network(p)) for p in rows)
    else:
        first, *others = reply.records
        assert len(first.stamp) == STAMP_BYTES
        unstamped = [replace(first, stamp=b""), *others]
        assert unstamped == [replace(r, authoritative=fresh) for r in records]


@pytest.mark.parametrize("is_change", [False, True], ids=["receipt", "change"])
def test_an_acknowledgement_that_differs_from_its_notification_counts_as_unknown(
    is_change: bool,
) -> None:
    network = Network(
        enrolled("a1"),
        enrolled("a2"),
        enrolled("a3"),
        mapped("a1", "10.66.1.1/32"),
        mapped("a2", "10.66.2.1/32"),
    )
    if is_change:
        network.ask("a2", "10.66.1.1/32", nonce=1)
        actions = network.change(mapped("a1", "10.66.1.1/32", version=2))
    else:
        actions = network.ask("a1", "10.66.2.1/32")
    (push,) = [s for s in sent(actions) if s.destination[0] == control("a2")]
    ack = b"\x50" + push.datagram[1:]
    counters = network.service.counters
    network.send("a3", ack)  # no notification is pending for a3
    network.send("a2", ack[:-1])
    network.send("a2", ack + b"\0")
    assert counters["notification.unknown_ack"] == 3
    network.send("a2", ack)
    assert counters["notification.acknowledged"] == 1
    assert not [s for s in network.tick(60.0) if isinstance(s, Send)]
    network.send("a2", ack)
    assert counters["notification.unknown_ack"] == 4
