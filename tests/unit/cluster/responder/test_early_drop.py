"""The kernel drops a part of the contacts' lookups in an overload, and nothing else."""

import socket
from collections import Counter
from collections.abc import Iterator

import pytest

from wgmap.identifiers import DEFAULT_TENANT
from wgmap.lisp.codec import TYPE_MAP_NOTIFY_ACK, TYPE_MAP_REGISTER, TYPE_MAP_REQUEST
from wgmap.lisp.messages import NOTIFIES
from wgmap_cluster.responder.early_drop import (
    INTERVAL_S,
    READ_PER_SERVED,
    EarlyDrop,
    Outcomes,
    next_part,
)

COPIES = 400


def header(message_type: int, nonce: int) -> bytes:
    return bytes((message_type << 4, 0, 0, 1)) + nonce.to_bytes(8)


CONTACT = header(TYPE_MAP_REQUEST, NOTIFIES)
OTHERS = (
    header(TYPE_MAP_REQUEST, 1),
    header(TYPE_MAP_REGISTER, NOTIFIES),
    header(TYPE_MAP_NOTIFY_ACK, NOTIFIES),
)


@pytest.fixture
def udp() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.settimeout(10.0)
        yield sock


def passed(udp: socket.socket) -> Counter[bytes]:
    """Send each kind of datagram to a socket many times, and count those that arrive."""
    arrived = Counter[bytes]()
    for _ in range(COPIES):
        for datagram in (CONTACT, *OTHERS):
            udp.sendto(datagram, udp.getsockname())
        while (datagram := udp.recv(100)) != OTHERS[-1]:
            arrived[datagram] += 1
        arrived[datagram] += 1
    return arrived


def overload(served: int, late: int) -> Outcomes:
    outcomes = Outcomes()
    outcomes.served = served
    outcomes.late[DEFAULT_TENANT] = late
    return outcomes


def test_only_lookups_for_contacts_are_dropped_and_only_during_the_overload(
    udp: socket.socket,
) -> None:
    early_drop = EarlyDrop(udp)
    outcomes = overload(served=100, late=700)
    early_drop.adjust(outcomes, 0.0)
    arrived = passed(udp)
    assert COPIES / 10 < arrived[CONTACT] < COPIES / 2
    assert [arrived[other] for other in OTHERS] == [COPIES] * len(OTHERS)
    for step in (1, 2):
        early_drop.adjust(outcomes, step * INTERVAL_S)
    assert passed(udp)[CONTACT] == COPIES


def test_a_new_responder_removes_the_socket_filter_of_its_predecessor(udp: socket.socket) -> None:
    EarlyDrop(udp).adjust(overload(served=1, late=1000), 0.0)
    EarlyDrop(udp).start()
    assert passed(udp)[CONTACT] == COPIES


@pytest.mark.parametrize("offered", [100, 150, 1000, 5000])
def test_the_responder_reads_at_most_twice_as_many_lookups_as_it_serves_and_never_idles(
    offered: int,
) -> None:
    capacity = 100
    part = 1.0
    for _ in range(3):
        read = round(part * offered)
        part = next_part(part, min(read, capacity), max(0, read - capacity))
    assert part * offered == pytest.approx(min(offered, READ_PER_SERVED * capacity))
