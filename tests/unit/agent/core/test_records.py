"""What is taken from records, what is rejected, and which revocations are known."""

import ipaddress
from collections import Counter
from dataclasses import replace

import pytest

from support.core_control import (
    HIGH_KEY,
    IDENTITY,
    LOW_KEY,
    OWN_KEY,
    Control,
    id_of,
    locator,
    mark,
    net,
    record,
    revocation,
)
from wgmap.addresses import Endpoint
from wgmap.lisp.messages import Action, Eid, Record
from wgmap_agent.core.records import MAX_REVOKED, Records, Withdrawal, ordered
from wgmap_agent.core.types import Identity, Refusal, Saved


def reader(identity: Identity = IDENTITY) -> Records:
    return Control(identity=identity).records


def at(address: str) -> Endpoint:
    return Endpoint(ipaddress.ip_address(address), 51820)


def test_every_prefix_of_a_peer_is_in_one_mapping() -> None:
    records = (
        record("10.66.2.1/32", version=5),
        record("fd66::2/128", version=7, ttl_minutes=30),
        record("10.66.3.1/32", locator(HIGH_KEY), authoritative=False),
    )
    low, high = reader().read(100.0, records).mappings
    assert (low.key, high.key) == (LOW_KEY, HIGH_KEY)
    assert low.prefixes == {net("10.66.2.1/32"): 5, net("fd66::2/128"): 7}
    assert (low.expires, low.confirmed) == (100.0 + 30 * 60, 100.0)
    assert high.confirmed is None


BAD = {
    "other_instance": Record(Eid(net("10.66.2.1/32"), 8), (locator(),)),
    "outside_overlay": record("10.77.2.1/32"),
    "own_prefix": record("10.66.1.128/25"),
    "own_key": record("10.66.2.1/32", locator(OWN_KEY)),
    "revoked_key": record("10.66.2.1/32", locator(b"r" * 32)),
    "no_usable_endpoint": record("10.66.2.1/32", locator(priority=255)),
}


@pytest.mark.parametrize("reason", BAD)
def test_bad_records_are_rejected_and_counted(reason: str) -> None:
    control = Control(saved=Saved(revoked=(id_of(b"r" * 32),)))
    good = record("10.66.9.1/32", locator(HIGH_KEY))
    reading = control.records.read(1.0, (BAD[reason], good))
    assert [one.key for one in reading.mappings] == [HIGH_KEY]
    assert control.counters == Counter({f"record_rejected_{reason}": 1})


@pytest.mark.parametrize(
    "bad",
    [
        locator(address="224.0.0.1"),
        locator(address="127.0.0.1"),
        locator(address="10.66.2.1"),
        replace(locator(), key=None),
        locator(bytes(32)),  # nobody's: it stands for the list of servers
        replace(locator(), port=0),
    ],
)
def test_endpoints_that_no_peer_can_be_made_of(bad: object) -> None:
    assert reader().read(1.0, [record("10.66.2.1/32", bad)]).mappings == []  # type: ignore[arg-type]


def test_an_overlay_that_covers_the_underlay_forbids_only_our_own_prefixes() -> None:
    inside = record("10.66.2.1/32", locator(address="10.66.5.5"))
    assert reader(replace(IDENTITY, fwmark=1)).read(1.0, [inside]).mappings
    assert not reader().read(1.0, [inside]).mappings


def test_withdrawn_revoked_and_unknown() -> None:
    records = reader()
    gone = record("10.66.2.1/32", locator(), ttl_minutes=0, version=6)
    withdrawal = Withdrawal(id_of(LOW_KEY), {net("10.66.2.1/32"): 6})
    assert records.read(1.0, [gone]).withdrawals == [withdrawal]
    unusable = record("10.66.2.1/32", locator(priority=255), version=6)
    assert records.read(1.0, [unusable]).withdrawals == [withdrawal]
    for action, refusal in (
        (Action.SEND_MAP_REQUEST, Refusal.UNREACHABLE),
        (Action.POLICY_DENIED, Refusal.PROHIBITED),
    ):
        negative = Record(Eid(net("10.66.2.1/32"), 7), action=action)
        assert records.read(1.0, [negative]).refusal is refusal
    reading = records.read(1.0, [revocation()])
    assert (reading.revoked, reading.withdrawals) == ({id_of(LOW_KEY)}, [])
    assert records._saved.revoked == (id_of(LOW_KEY),)


def test_a_revocation_holds_for_any_key_of_its_peer_and_for_no_other_peer() -> None:
    records = reader()
    records.read(1.0, [revocation()])
    other_key = record("10.66.2.1/32", locator(HIGH_KEY), peer_id=id_of(LOW_KEY))
    assert records.read(2.0, [other_key]).mappings == []
    other_peer = record("10.66.2.1/32", locator(LOW_KEY), peer_id=5)
    assert [mapping.peer_id for mapping in records.read(2.0, [other_peer]).mappings] == [5]


def test_revoked_peers_are_limited_and_the_oldest_makes_room() -> None:
    records = reader()
    for number in range(1, MAX_REVOKED + 2):
        records.read(1.0, [replace(revocation(), peer_id=number)])
    assert len(records._saved.revoked) == MAX_REVOKED
    assert records._saved.revoked[0] == 2


@pytest.mark.parametrize(
    ("known", "received", "number"),
    [
        (None, mark(7, since=7), 7),
        (7, mark(9, since=7), 9),
        (7, mark(12, since=11), 7),  # 8 to 11 are missing: the server tells them as well
        (7, mark(10, since=5), 10),
        (10, mark(9, since=8), 10),
        (7, mark(5, since=5), 5),  # the cluster came back from a backup
    ],
)
def test_the_last_revocation_known_without_a_gap(
    known: int | None, received: object, number: int
) -> None:
    records = Control(saved=Saved(revocation=known)).records
    records.caught_up(received)  # type: ignore[arg-type]
    assert records._saved.revocation == number


# -------------------------------------------------------------------------------------- endpoints


def test_the_lowest_priority_comes_first_and_the_rest_in_order() -> None:
    offered = [
        locator(address="192.0.2.1", priority=3),
        locator(address="192.0.2.2", priority=1),
        locator(address="192.0.2.3", priority=2),
    ]
    (mapping,) = reader().read(1.0, [record("10.66.2.1/32", *offered)]).mappings
    assert mapping.endpoints == (at("192.0.2.2"), at("192.0.2.3"), at("192.0.2.1"))


def test_endpoints_of_our_own_families_are_taken_where_there_are_some() -> None:
    records = reader()
    both = record("10.66.2.1/32", locator(address="2001:db8::1"), locator(priority=2))
    records._common.underlay = (ipaddress.ip_address("192.0.2.1"),)
    assert records.read(1.0, [both]).mappings[0].endpoints == (at("192.0.2.12"),)
    records._common.underlay = (ipaddress.ip_address("2001:db8::9"),)
    assert records.read(1.0, [both]).mappings[0].endpoints == (at("2001:db8::1"),)


def test_weights_are_the_shares_of_many_agents_and_each_stays_with_its_own() -> None:
    offered = [locator(address="192.0.2.1", weight=75), locator(address="192.0.2.2", weight=25)]
    choices = [ordered(offered, number.to_bytes(16))[0] for number in range(4000)]
    assert 0.72 < choices.count(at("192.0.2.1")) / 4000 < 0.78
    assert choices[:50] == [ordered(offered, number.to_bytes(16))[0] for number in range(50)]
    unweighted = [replace(one, weight=0) for one in offered]
    assert len(ordered(unweighted, b"x")) == 2
