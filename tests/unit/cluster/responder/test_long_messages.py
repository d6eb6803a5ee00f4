"""Fragments of long messages at a responder: their senders, recipients and memory quota."""

import pytest

from support.builders.tables import Network, control, enrolled
from wgmap.identifiers import TenantId
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol import devices, dns, parts
from wgmap_cluster.responder.actions import Send
from wgmap_cluster.responder.limits import MAX_JOIN_BYTES

LONG = bytes(800)
FIRST, LAST = parts.split(LONG)


@pytest.mark.parametrize(
    ("hosts", "share"), [(1, parts.MAX_HELD_PER_SENDER), (50, parts.MAX_HELD_PER_TENANT)]
)
def test_incomplete_messages_stay_within_their_reassembly_quota(hosts: int, share: int) -> None:
    hostile = [f"a{number}" for number in range(2, 2 + hosts)]
    service = Network(
        enrolled("a1"), *(enrolled(name, tenant=TenantId(7)) for name in hostile)
    ).service
    honest = control("a1"), LISP_PORT
    service.reassemble(FIRST, honest)
    for port in range(share + 100):
        first, _ = parts.split(port.to_bytes(2) + LONG)
        service.reassemble(first, (control(hostile[port % hosts]), port))
    assert service.counters["parts_evicted"] == 100
    assert service.reassemble(LAST, honest) == LONG


def test_only_enrolled_peers_may_send_fragments() -> None:
    service = Network(enrolled("a1", revoked=True)).service
    for part in (FIRST, LAST):
        assert service.reassemble(part, (control("a1"), LISP_PORT)) is None
    assert service.counters["rejected.unknown_source"] == 2


def test_long_messages_are_fragmented_except_for_plain_lisp_clients() -> None:
    service = Network(enrolled("a1"), enrolled("a2", plain=True)).service
    agent, plain, joining = (Send((control(name), LISP_PORT), LONG) for name in ("a1", "a2", "a3"))
    assert service.split(agent) == service.split(joining) == [FIRST, LAST]
    assert service.split(plain) == [LONG]


def test_messages_that_are_never_fragmented_fit_one_packet() -> None:
    assert max(MAX_JOIN_BYTES, devices.MAX_QUERY_BYTES, dns.MAX_BYTES) <= parts.PACKET_BYTES
