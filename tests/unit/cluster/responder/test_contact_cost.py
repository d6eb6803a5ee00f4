"""The cost of a contact between ordinary hosts: a tenant's, with two addresses, behind a NAT.

Function calls are counted, because their number is the same on every machine and shows regressions.
"""

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from math import ceil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from support.builders import tables
from wgmap.identifiers import TenantId
from wgmap.lisp.codec import acknowledgement, decode
from wgmap.lisp.messages import MapNotify
from wgmap.wg.keys import PublicKey
from wgmap_cluster.responder import runner
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.receipts import SAMPLE_INTERVAL
from wgmap_cluster.runtime import rate_limit
from wgmap_cluster.state.rows import Locator, Row, Tenant

TENANT = TenantId(7)
HOSTS = range(1, 41)
MAX_CALLS = 136  # a tenth above the count


def ordinary_host(number: int) -> Iterator[Row]:
    name = f"a{number}"
    prefixes = f"10.66.0.{number}/32", f"fd66::{number}/128"
    public = tables.packed(f"192.0.2.{number}")
    locator = Locator(public, 40_000, 1, 100, tables.packed("192.168.1.2"), is_proven=True)
    yield tables.enrolled(name, *prefixes, tenant=TENANT)
    for prefix in prefixes:
        yield replace(tables.mapped(name, prefix, tenant=TENANT), locators=(locator,))


@contextmanager
def recording_calls(calls: list[str]) -> Iterator[None]:
    """Record the name of each function of wgmap that is called or resumed."""

    def record(frame: Any, event: str, _argument: object) -> None:
        if event == "call" and "wgmap" in frame.f_globals.get("__name__", ""):
            calls.append(frame.f_code.co_qualname)

    sys.setprofile(record)
    try:
        yield
    finally:
        sys.setprofile(None)


def wants_ack(datagram: bytes) -> bool:
    message = decode(datagram)
    return isinstance(message, MapNotify) and message.want_ack


def test_a_contact_takes_three_datagrams_and_a_bounded_number_of_calls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings = Settings(tables.SETTINGS.address, relay=PublicKey(tables.key("ms1")))
    rows = (row for number in HOSTS for row in ordinary_host(number))
    network = tables.Network(Tenant(TENANT), *rows, settings=settings)
    monkeypatch.setattr(runner, "now", lambda: network.now)
    monkeypatch.setattr(rate_limit, "thread_time", lambda: 0.0)
    sent = list[tuple[bytes, Any]]()
    udp: Any = SimpleNamespace(sendto=lambda *datagram: sent.append(datagram))
    responder = runner.Responder(network.service, udp, Path())
    calls = list[str]()

    def receive(batch: list[tuple[bytes, Any]]) -> None:
        with recording_calls(calls):
            for data, source in batch:
                responder._on_datagram(data, source)
            responder._on_batch_read()

    def lookup(number: int, distance: int) -> tuple[bytes, Any]:
        eid = f"10.66.0.{HOSTS[(number + distance) % len(HOSTS)]}/32"
        return tables.request(eid, tenant=TENANT), (tables.control(f"a{number}"), 4342)

    for distance in (1, 2):  # The first round fills the caches.
        calls.clear()
        sent.clear()
        receive([lookup(number, distance) for number in HOSTS])
        assert len(sent) == 2 * len(HOSTS), "a notification and a reply, each in one packet"
        receive([(acknowledgement(data), source) for data, source in sent if wants_ack(data)])
    sampled = ceil(2 * len(HOSTS) / SAMPLE_INTERVAL)
    assert network.service.counters["notification.acknowledged"] == sampled
    assert len(calls) / len(HOSTS) <= MAX_CALLS, Counter(calls).most_common(10)
