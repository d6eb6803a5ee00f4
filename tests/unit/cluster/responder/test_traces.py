"""A traced lookup: its sender gets a report about it, and about no other lookup."""

import ipaddress

import pytest

from support.builders.tables import Network, control, enrolled, mapped, notifies, replies
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import (
    NOTIFIES,
    Eid,
    MapNotify,
    MapNotifyAck,
    MapRequest,
    RequestRecord,
)
from wgmap.lisp.sync_token import TRACED, UNKNOWN, Report, SyncToken
from wgmap_cluster.responder.actions import Action

ROWS = (
    enrolled("a1"),
    enrolled("a2"),
    enrolled("a3", plain=True),
    mapped("a1", "10.66.1.1/32"),
    mapped("a2", "10.66.2.1/32"),
    mapped("a3", "10.66.3.1/32", plain=True),
)


NONCE = NOTIFIES | 7


def request(eid: str = "10.66.2.1", nonce: int = NONCE, since: int = TRACED) -> bytes:
    records = (RequestRecord(Eid(ipaddress.ip_network(eid))),)
    rloc = ipaddress.ip_address(control("a1"))
    return encode(MapRequest(nonce, (rloc,), records, xtr=SyncToken(UNKNOWN, 0, since).xtr()))


def reports(actions: list[Action]) -> list[tuple[str, int, Report]]:
    """Return the recipient of each lookup's report."""
    found = []
    for to, notify in notifies(actions):
        report = None if notify.xtr is None else Report.of(notify.xtr)
        if report is not None:
            assert not notify.records
            found.append((to, notify.nonce, report))
    return found


def push(actions: list[Action], name: str) -> MapNotify:
    (found,) = [notify for to, notify in notifies(actions) if to == control(name)]
    return found


def acknowledge(network: Network, name: str, notify: MapNotify) -> list[Action]:
    return network.send(name, encode(MapNotifyAck(notify.nonce, notify.records)))


def test_the_trace_report_is_sent_when_the_destination_acknowledges() -> None:
    network = Network(*ROWS)
    actions = network.send("a1", request())
    assert len(replies(actions)) == 1
    assert reports(actions) == []
    network.now += 0.005
    told = acknowledge(network, "a2", push(actions, "a2"))
    assert reports(told) == [(control("a1"), NONCE, Report(network.index, 0.0, 0.005))]
    assert reports(network.tick(5)) == [], "once"


def test_an_unacknowledged_notification_gives_a_trace_report_after_a_timeout() -> None:
    network = Network(*ROWS)
    actions = network.send("a1", request())
    pushed = push(actions, "a2")
    assert reports(acknowledge(network, "a3", pushed)) == [], "it was not pushed to a3"
    late = reports(network.tick(1.6))
    assert late == [(control("a1"), NONCE, Report(network.index, 0.0, None))]
    assert reports(acknowledge(network, "a2", pushed)) == []


@pytest.mark.parametrize(
    ("eid", "nonce"),
    [("10.66.9.9", NONCE), ("10.66.1.1", NONCE), ("10.66.2.1", 7)],
    ids=["unknown", "own", "notifies nobody"],
)
def test_a_traced_lookup_that_notifies_no_agent_is_reported_at_once(eid: str, nonce: int) -> None:
    network = Network(*ROWS)
    actions = network.send("a1", request(eid, nonce))
    index = network.index
    assert reports(actions) == [(control("a1"), nonce, Report(index, None, None))]


def test_two_tracers_of_one_destination_with_the_same_nonce_each_get_a_report() -> None:
    network = Network(enrolled("a4"), mapped("a4", "10.66.4.1/32"), *ROWS)
    pushes = [push(network.send(name, request()), "a2") for name in ("a1", "a4")]
    for name, pushed in zip(("a1", "a4"), pushes, strict=True):
        ((to, nonce, _),) = reports(acknowledge(network, "a2", pushed))
        assert (to, nonce) == (control(name), NONCE)


def test_a_trace_is_reported_at_once_if_the_table_of_receipts_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("wgmap_cluster.responder.receipts.MAX_AWAITED", 0)
    network = Network(*ROWS)
    actions = network.send("a1", request())
    assert not push(actions, "a2").want_ack
    assert reports(actions) == [(control("a1"), NONCE, Report(network.index, 0.0, None))]


def test_other_lookups_and_plain_clients_get_no_report() -> None:
    network = Network(*ROWS)
    for name, datagram in (("a1", request(since=0)), ("a3", request())):
        actions = network.send(name, datagram)
        assert len(replies(actions)) == 1
        assert reports(actions + network.tick(2)) == []


def test_a_traced_lookup_causes_the_same_catch_up_as_an_untraced_lookup() -> None:
    network = Network(*ROWS)
    plain = network.send("a1", request(since=0))
    network.acknowledge(plain)
    traced = Network(*ROWS).send("a1", request())
    assert len(notifies(traced)) == len(notifies(plain))


@pytest.mark.parametrize("seconds", [0.0, 1e-6, 0.5, 4294.0])
def test_a_trace_report_round_trips_through_its_encoding(seconds: float) -> None:
    for report in (Report(1 << 40, seconds, None), Report(3, 0.0, seconds)):
        message = decode(encode(MapNotify(1, (), xtr=report.xtr())))
        assert isinstance(message, MapNotify)
        assert message.xtr is not None
        assert Report.of(message.xtr) == report
    assert Report.of(SyncToken(UNKNOWN, 3, 4).xtr()) is None
