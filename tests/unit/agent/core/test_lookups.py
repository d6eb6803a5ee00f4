"""Lookups: hedged, repeated, answered non-authoritatively or from memory only at need."""

import ipaddress
from dataclasses import replace
from itertools import pairwise

import pytest

from support.core_control import (
    CONTACT,
    DOUBT,
    EPOCH,
    HIGH_KEY,
    IDENTITY,
    LOW_KEY,
    TARGET,
    Control,
    id_of,
    net,
    record,
    revocation,
)
from wgmap.addresses import host_prefix
from wgmap.lisp.messages import Action, Eid, MapNotify, MapReply, Record
from wgmap.lisp.sync_token import TRACED, Report, SyncToken
from wgmap_agent.core.lookups import Lookup  # noqa: TC001
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Mapping, Refusal, Saved

RTT = 0.04
NONCE = CONTACT + 77
NOBODY = Record(Eid(TARGET, 7), ttl_minutes=1, action=Action.SEND_MAP_REQUEST, authoritative=True)


def names(control: Control) -> list[str]:
    return [name for name, _ in control.requests()]


def test_a_request_says_who_asks_for_what_and_why() -> None:
    for nonce in (NONCE, DOUBT + 5, 5):
        control = Control()
        control.lookups.ask(0.0, TARGET, nonce)
        _, request = control.requests()[0]
        assert request.nonce == nonce
        assert request.itr_rlocs == (IDENTITY.control_address,)
        assert request.records[0].eid == Eid(TARGET, IDENTITY.instance)
        assert request.source_eid == Eid(net("10.66.1.1/32"), 7)
        assert request.smr_invoked == (nonce >> 62 == 0b10)


def test_all_servers_are_asked_until_one_is_measured_and_then_one_alone() -> None:
    control = Control()
    control.lookups.ask(0.0, TARGET, NONCE)
    assert sorted(names(control)) == ["ms1", "ms2", "ms3"]
    control = Control()
    best = control.measured()
    control.lookups.ask(1.0, TARGET, NONCE)
    assert names(control) == [best]


def test_the_other_servers_are_asked_after_two_round_trips_and_the_slow_one_is_skipped() -> None:
    control = Control()
    best = control.measured(RTT)
    control.lookups.ask(1.0, TARGET, NONCE)
    assert names(control) == [best]
    control.timer(0.99 + 2 * RTT)
    assert names(control) == []
    control.timer(1.0 + 2 * RTT)
    others = names(control)
    assert sorted([best, *others]) == ["ms1", "ms2", "ms3"]
    answer = control.receive(1.12, others[0], MapReply(NONCE, (record(),)))
    assert answer is not None
    assert [one.key for one in answer.reading.mappings] == [LOW_KEY]
    assert (answer.prefix, answer.nonce) == (TARGET, NONCE)
    assert answer.server is control.server(others[0])
    control.lookups.ask(1.2, TARGET, NONCE + 1)
    assert names(control) == control.order(1.2)[:1] != [best]


def test_a_better_reason_replaces_a_lookup_and_nothing_else_does() -> None:
    control = Control()
    assert control.lookups.ask(0.0, TARGET, 5)
    assert control.lookups.ask(0.0, TARGET, DOUBT + 5)
    assert not control.lookups.ask(0.0, TARGET, DOUBT + 6)
    assert control.lookups.ask(0.0, TARGET, NONCE)
    assert not control.lookups.ask(0.0, TARGET, DOUBT + 7)
    assert len(control.lookups.out) == 1
    assert control.receive(0.1, "ms1", MapReply(DOUBT + 5, (record(),))) is None


def test_after_a_failed_handshake_every_server_is_asked() -> None:
    control = Control()
    control.measured()
    control.lookups.ask(1.0, TARGET, NONCE, again=True)
    assert sorted(names(control)) == ["ms1", "ms2", "ms3"]


def test_lookups_are_limited() -> None:
    control = Control(Settings(max_lookups=1))
    assert control.lookups.ask(0.0, TARGET, NONCE)
    assert not control.lookups.ask(0.0, net("10.66.3.1/32"), NONCE + 1)
    assert control.counters["lookup_limit_reached"] == 1


def test_a_scan_is_paced_though_its_lookups_end_at_once() -> None:
    control = Control(Settings(max_lookups=10, lookups_per_s=4))

    def admitted(now: float) -> int:
        count = 0
        for _ in range(50):
            count += control.lookups.ask(now, TARGET, NONCE)
            control.lookups.end(TARGET)
        return count

    assert [admitted(now) for now in (0.0, 1.0, 1.5, 100.0)] == [10, 4, 2, 10]
    assert control.lookups.ask(100.0, TARGET, DOUBT + 5), "nobody would ask for that again"


def test_repeats_are_paced_too_but_every_server_is_asked_once() -> None:
    control = Control(Settings(max_lookups=40, lookups_per_s=4))
    control.measured(RTT)
    for number in range(20):
        assert control.lookups.ask(1.0, net(f"10.66.3.{number}/32"), NONCE + number)
    while (now := control.deadline()) < 3.0:
        control.timer(now)
    asked = [name for name, request in control.requests(None) if request.nonce >= NONCE]
    for server in ("ms1", "ms2", "ms3"):
        assert 4 <= asked.count(server) - 20 <= 2 * 4
    assert control.lookups.ask(3.0, TARGET, NONCE + 20), "repeats leave room for first packets"


def test_requests_are_repeated_less_and_less_often_and_end() -> None:
    control = Control()
    control.lookups.ask(0.0, TARGET, NONCE)
    times, now = [0.0], 0.0
    answers: list[Lookup] = []
    while not answers:
        now = control.deadline()
        answers = control.timer(now)
        if answers or control.requests():
            times.append(now)
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert max(gaps) <= 2.2
    assert 10 <= times[-1] <= 12.2
    assert 6 <= len(times) <= 14
    assert (answers[0].reading.refusal, answers[0].server) == (None, None)
    assert control.lookups.refusal(TARGET.network_address) is None  # it may work now


def test_a_non_authoritative_answer_waits_for_a_better_one() -> None:
    control = Control()
    control.lookups.ask(0.0, TARGET, NONCE)
    poor = MapReply(NONCE, (record(authoritative=False),))
    assert control.receive(0.01, "ms1", poor) is None
    answer = control.receive(0.02, "ms2", MapReply(NONCE, (record(),)))
    assert answer is not None
    assert answer.reading.mappings[0].confirmed == 0.02


def test_a_non_authoritative_answer_is_taken_for_want_of_a_better_one() -> None:
    control = Control()
    control.lookups.ask(0.0, TARGET, NONCE)
    poor = MapReply(NONCE, (record(authoritative=False),))
    control.receive(0.01, "ms1", poor)
    ((at, answer),) = control.run(0.01, 0.2)
    assert at <= 0.2
    assert [one.confirmed for one in answer.reading.mappings] == [None]
    control.lookups.ask(1.0, TARGET, NONCE + 1)
    late = MapReply(NONCE + 1, (record(authoritative=False),))
    answers = [control.receive(1.01, name, late) for name in ("ms1", "ms2", "ms3")]
    assert [answer is not None for answer in answers] == [False, False, True]


def test_a_reply_that_took_longer_than_the_staleness_limit_has_no_authority() -> None:
    control = Control()
    control.lookups.ask(0.0, TARGET, NONCE)
    late = [
        control.receive(1.01, name, MapReply(NONCE, (record(),))) for name in ("ms1", "ms2", "ms3")
    ]
    assert late[:2] == [None, None]
    assert late[2] is not None
    assert late[2].reading.mappings[0].confirmed is None


def test_who_nobody_has_is_refused_for_a_moment_and_forgotten() -> None:
    control = Control(saved=Saved(peers=(known(),)))
    control.lookups.ask(0.0, TARGET, NONCE)
    answer = control.receive(0.01, "ms1", MapReply(NONCE, (NOBODY,)))
    assert answer is not None
    assert answer.reading.refusal is Refusal.UNREACHABLE
    assert control.saved.peers == ()
    assert control.lookups.refusal(TARGET.network_address) is Refusal.UNREACHABLE
    control.timer(3.1)
    assert control.lookups.refusal(TARGET.network_address) is None


def test_a_non_authoritative_denial_withdraws_nothing() -> None:
    control = Control(saved=Saved(peers=(known(),)))
    control.lookups.ask(0.0, TARGET, NONCE)
    poor = MapReply(NONCE, (replace(NOBODY, authoritative=False),))
    answers = [control.receive(0.01, name, poor) for name in ("ms1", "ms2", "ms3")]
    assert answers[2] is not None
    assert answers[2].reading.refusal is Refusal.UNREACHABLE
    assert control.saved.peers == (known(),)


@pytest.mark.parametrize("offset", [1, -1])
def test_replies_to_other_requests_settle_nothing(offset: int) -> None:
    control = Control()
    control.lookups.ask(0.0, TARGET, NONCE)
    assert control.receive(0.01, "ms1", MapReply(NONCE + offset, (record(),))) is None
    assert control.receive(0.01, "ms1", MapReply(NONCE, ())) is None
    assert len(control.lookups.out) == 1


# ------------------------------------------------------------------------------------ known peers


def known(key: bytes = LOW_KEY, prefix: str = str(TARGET), confirmed: float = 5.0) -> Mapping:
    prefixes = {net(prefix): 5}
    return Mapping(
        type(LOW_KEY)(key), (), prefixes, confirmed + 3600, confirmed, peer_id=id_of(key)
    )


def test_a_known_peer_answers_when_no_server_does() -> None:
    control = Control()
    control.lookups.remember(known())
    control.lookups.ask(10.0, TARGET, NONCE)
    ((at, answer),) = control.run(10.0, 13.0)
    assert at < 12.0
    (mapping,) = answer.reading.mappings
    assert (mapping.key, mapping.confirmed, dict(mapping.prefixes)) == (LOW_KEY, None, {TARGET: 0})
    assert mapping.expires == 5.0 + Settings().unconfirmed_s
    control.lookups.ask(13.0, TARGET, NONCE + 1)  # now the servers are known to be unresponsive
    ((at, _),) = control.run(13.0, 14.0)
    assert at <= 13.2


def test_known_peers_are_saved_and_known_after_a_restart() -> None:
    control = Control()
    control.lookups.remember(known())
    assert [one.expires for one in control.saved.peers] == [EPOCH + 5.0 + Settings().unconfirmed_s]
    again = Control(saved=Saved(peers=control.saved.peers))
    again.lookups.ask(1.0, TARGET, NONCE)
    assert len(again.run(1.0, 4.0)) == 1


def test_the_oldest_known_peer_makes_room_and_old_ones_are_of_no_use() -> None:
    control = Control(Settings(known_peers=1, unconfirmed_s=100.0))
    control.lookups.remember(known())
    control.lookups.remember(known(HIGH_KEY, "10.66.3.1/32", 6.0))
    control.run(6.0, 50.0)
    assert [one.key for one in control.saved.peers] == [HIGH_KEY]
    control.lookups.ask(107.0, net("10.66.3.1/32"), NONCE)
    ((_, answer),) = control.run(107.0, 120.0)
    assert answer.reading.mappings == []
    none = Control(Settings(known_peers=0))
    none.lookups.remember(known())
    none.run(5.0, 50.0)
    assert none.saved.peers == ()


@pytest.mark.parametrize("how", ["revoked", "withdrawn"])
def test_a_known_peer_that_ended_is_forgotten_at_once(how: str) -> None:
    control = Control(saved=Saved(peers=(known(),)))
    gone = revocation() if how == "revoked" else record(ttl_minutes=0, version=6)
    control.lookups.ended(control.records.read(7.0, [gone]))
    assert control.saved.peers == ()


def test_a_known_peer_that_lost_a_prefix_is_forgotten() -> None:
    control = Control(saved=Saved(peers=(known(),)))
    control.lookups.changed(known())
    assert len(control.saved.peers) == 1
    control.lookups.changed(known(LOW_KEY, "10.66.3.1/32"))
    assert list(control.saved.peers) == []


# ----------------------------------------------------------------------------------- the operator


def test_an_operator_gets_the_reply_and_the_report_of_each_server() -> None:
    control = Control()
    eid = ipaddress.ip_address("10.66.2.1")
    traces = {one.name: one for one in control.lookups.trace(1.0, eid, NONCE)}
    requests = control.requests(host_prefix(eid))
    assert {SyncToken.of(one.xtr).since for _, one in requests if one.xtr} == {TRACED}
    control.receive(1.1, "ms1", MapReply(NONCE, (record(),)))
    report = Report(9, 0.001, None)
    control.receive(1.2, "ms1", MapNotify(NONCE, (), xtr=report.xtr()))
    control.receive(1.3, "ms2", MapNotify(NONCE + 1, (), xtr=report.xtr()))
    assert traces["ms1"].answered_s == pytest.approx(0.1)
    assert (traces["ms1"].records, traces["ms1"].authoritative) == ((record(),), True)
    one = traces["ms1"]
    assert Report(one.index or 0, one.notified_s, one.acknowledged_s) == report
    assert traces["ms2"].index is None
    assert control.sent() == []  # a report needs no acknowledgement


def test_the_first_lookup_asks_every_server() -> None:
    """So each is measured: at rest nothing else would ever be sent to some of them."""
    control = Control()
    control.timer(0.0)
    asked = [name for name, _ in control.requests(IDENTITY.control_prefix)]
    assert sorted(asked) == ["ms1", "ms2", "ms3"]
