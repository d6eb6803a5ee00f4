"""The hand-over of datagrams from the first responder to another, with a real socket pair."""

import random
import socket
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from support.builders.tables import SETTINGS, Network, control, enrolled, mapped, request
from support.waiting import eventually
from wgmap.identifiers import TenantId
from wgmap.lisp.messages import NOTIFIES
from wgmap_cluster.responder import early_drop, handover, runner
from wgmap_cluster.responder.handover import (
    TENANT_WAITING,
    Datagram,
    HandoverQueue,
    HandoverReceiver,
    HandoverSender,
)
from wgmap_cluster.responder.runner import Responder
from wgmap_cluster.responder.shares import unscaled
from wgmap_cluster.state.rows import Row, Tenant
from wgmap_cluster.stream.shards import Shard

FLOODER = TenantId(1)
NEIGHBOUR = TenantId(3)
SOURCE = "fd77:676d:6170::1", 4342
LARGEST_UDP_PAYLOAD = 65_527
Pair = tuple[socket.socket, socket.socket]


@pytest.fixture
def pair() -> Iterator[Pair]:
    first, second = socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with first, second:
        yield first, second


def test_a_flooding_tenant_loses_its_own_datagrams_and_its_neighbours_are_in_the_next_batch() -> (
    None
):
    counters = Counter[str]()
    queue = HandoverQueue(counters, unscaled)
    for _ in range(TENANT_WAITING + 100):
        queue.add(FLOODER, (b"flood", SOURCE, False))
    for payload in (b"first", b"second"):
        queue.add(NEIGHBOUR, (payload, SOURCE, False))
    assert counters == {"shed.handover": 100}
    payloads = [payload for payload, _, _ in queue.take_batch()]
    assert payloads[:4] == [b"flood", b"first", b"flood", b"second"]


def test_many_flooding_tenants_together_fill_a_bounded_queue() -> None:
    queue = HandoverQueue(Counter(), unscaled)
    tenants = [TenantId(number) for number in range(1, 41)]
    for _ in range(TENANT_WAITING):
        for tenant in tenants:
            queue.add(tenant, (b"", SOURCE, False))
    queued = sum(map(len, iter(queue.take_batch, [])))
    assert handover.MAX_WAITING <= queued <= 2 * handover.MAX_WAITING


async def test_datagrams_wait_in_order_for_a_responder_that_does_not_read(pair: Pair) -> None:
    sender = HandoverSender(pair[0], HandoverQueue(Counter(), unscaled))
    datagrams = [(number.to_bytes(1200), SOURCE, bool(number % 2)) for number in range(1500)]
    datagrams.insert(handover.BATCH_PACKETS - 1, (bytes(LARGEST_UDP_PAYLOAD), SOURCE, False))
    for datagram in datagrams:
        sender.queue.add(FLOODER, datagram)
    sender.flush()
    assert sender.queue, "the socket pair is full, and the sender has not blocked"
    received: list[Datagram] = []
    receiver = HandoverReceiver(pair[1], received.extend, 256)
    receiver.start()
    await eventually(lambda: len(received) >= len(datagrams))
    receiver.stop()
    assert received == datagrams


async def test_each_responder_answers_its_own_tenants_and_only_the_first_counts_floods(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "now", lambda: 0.0)  # On a stalled machine a lookup would be shed.
    rows: list[Row] = [Tenant(FLOODER), Tenant(TenantId(2))]
    tenants = {"a1": FLOODER, "a2": TenantId(2)}
    for name, tenant in tenants.items():
        rows += [enrolled(name, tenant=tenant), mapped(name, "10.66.1.1/32", tenant=tenant)]
    sockets = Mock(), Mock()
    floods = Mock(), Mock()
    responders = []
    for number in (0, 1):
        service = Network(*rows, settings=replace(SETTINGS, shard=Shard(number, 2))).service
        responders.append(Responder(service, sockets[number], Path(), handover=[pair[number]]))
        responders[number]._floods = floods[number]
    first, second = responders
    for name, tenant in tenants.items():
        first._on_datagram(request("10.66.9.9/32", tenant=tenant), (control(name), 4342))
    first._on_batch_read()
    second._inputs[0]._drain()
    await eventually(lambda: all(sock.sendto.called for sock in sockets))
    answered = [[call.args[1][0] for call in sock.sendto.call_args_list] for sock in sockets]
    assert answered == [[control("a2")], [control("a1")]]
    assert [each.count.call_count for each in floods] == [2, 0]


def test_an_overloaded_further_responder_drops_only_lookups_that_begin_a_contact() -> None:
    drop = early_drop.EarlyDrop(None)
    rng = random.Random(1)
    contact = request("10.66.1.1/32", nonce=NOTIFIES)
    others = request("10.66.1.1/32", nonce=1), b"\x30" + contact[1:], b"", b"\x10"
    assert not drop.drops(contact, rng)
    outcomes = early_drop.Outcomes()
    outcomes.served = 100
    outcomes.late[TenantId(0)] = 700
    drop.adjust(outcomes, 0.0)
    assert 700 < sum(drop.drops(contact, rng) for _ in range(1000)) < 800
    assert not any(drop.drops(data, rng) for data in others * 20)
