"""Lookups: hedging, retries, limits, and the fallbacks to unconfirmed answers and known peers."""

import ipaddress
from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.calls import count_calls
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
from wgmap.identifiers import PeerId, TenantId
from wgmap.lisp import codec
from wgmap.lisp.messages import Action, Eid, MapNotify, MapReply, Record
from wgmap.lisp.sync_token import TRACED, Report, SyncToken
from wgmap.protocol.timing import ANSWER_TIMEOUT_S
from wgmap_agent.core.control.lookups import LookupFinished  # noqa: TC001
from wgmap_agent.core.control.map_requests import RequestEncoder
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Mapping, Refusal, Saved

RTT = 0.04
NONCE = CONTACT + 77
NEGATIVE = Record(
    Eid(TARGET, TenantId(7)), ttl_minutes=1, action=Action.SEND_MAP_REQUEST, authoritative=True
)


def asked_servers(control: Control) -> list[str]:
    return [name for name, _ in control.requests()]


def test_a_request_names_its_sender_its_destination_and_its_purpose() -> None:
    for nonce in (NONCE, DOUBT + 5, 5):
        control = Control()
        control.lookups.start(0.0, TARGET, nonce)
        _, request = control.requests()[0]
        assert request.nonce == nonce
        assert request.itr_rlocs == (IDENTITY.control_address,)
        assert request.records[0].eid == Eid(TARGET, IDENTITY.tenant)
        assert request.source_eid == Eid(net("10.66.1.1/32"), TenantId(7))
        assert request.smr_invoked == (nonce >> 62 == 0b10)


@pytest.mark.parametrize("host", ["10.66.2.1/32", "fd66::2/128"])
def test_the_map_request_template_is_prebuilt_for_the_first_lookup(
    host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    encoder = RequestEncoder(IDENTITY)
    expected = codec.encode(encoder.build(net(host), NONCE))
    monkeypatch.delattr(codec, "encode")
    assert encoder.encode(net(host), NONCE) == expected


ADDRESSES = st.ip_addresses().map(lambda address: address.packed)
REQUESTS = st.tuples(ADDRESSES, st.sampled_from([0, 24, 128]), st.integers(0, 2**64 - 1))


@given(tenant=st.sampled_from([0, 7]), requests=st.lists(REQUESTS, min_size=8))
def test_map_requests_from_templates_equal_those_of_the_general_encoder(
    tenant: TenantId, requests: list[tuple[bytes, int, int]]
) -> None:
    encoder = RequestEncoder(replace(IDENTITY, tenant=tenant))
    for address, length, nonce in requests:
        prefix = ipaddress.ip_network((address, min(length, 8 * len(address))), strict=False)
        assert encoder.encode(prefix, nonce) == codec.encode(encoder.build(prefix, nonce))


def test_lookups_go_to_all_servers_until_an_rtt_is_known_and_then_to_the_preferred_server() -> None:
    control = Control()
    control.lookups.start(0.0, TARGET, NONCE)
    assert sorted(asked_servers(control)) == ["ms1", "ms2", "ms3"]
    control = Control()
    best = control.measured()
    control.lookups.start(1.0, TARGET, NONCE)
    assert asked_servers(control) == [best]


def test_a_second_server_is_asked_after_two_round_trips_and_the_slow_one_is_skipped() -> None:
    control = Control()
    best = control.measured(RTT)
    control.lookups.start(1.0, TARGET, NONCE)
    assert asked_servers(control) == [best]
    control.on_timer(0.99 + 2 * RTT)
    assert asked_servers(control) == []
    control.on_timer(1.0 + 2 * RTT)
    others = asked_servers(control)
    assert len(others) == 1
    assert others != [best]
    answer = control.receive(1.12, others[0], MapReply(NONCE, (record(),)))
    assert answer is not None
    assert [mapping.key for mapping in answer.update.mappings] == [LOW_KEY]
    assert (answer.lookup.prefix, answer.lookup.nonce) == (TARGET, NONCE)
    assert answer.lookup.server is control.server(others[0])
    control.lookups.start(1.2, TARGET, NONCE + 1)
    assert asked_servers(control) == control.order(1.2)[:1] != [best]


def test_the_first_repeat_goes_to_the_remaining_server_and_the_second_to_all() -> None:
    control = Control()
    control.measured(RTT)
    control.lookups.start(1.0, TARGET, NONCE)
    control.run(1.0, 1.25)
    assert sorted(asked_servers(control)) == ["ms1", "ms2", "ms3"]
    control.run(1.25, 1.45)
    assert sorted(asked_servers(control)) == ["ms1", "ms2", "ms3"]


def test_a_slow_reply_causes_long_timeouts_and_single_retries_until_a_reply_is_quick() -> None:
    control = Control()
    best = control.measured(RTT)
    control.lookups.start(1.0, TARGET, NONCE)
    assert control.receive(1.3, best, MapReply(NONCE, (record(),))) is not None
    control.requests()
    control.lookups.start(2.0, TARGET, NONCE + 1, ask_many=True)
    control.run(2.0, 2.55)
    assert len(asked_servers(control)) == 1
    control.run(2.55, 5.0)
    assert len(asked_servers(control)) == 3  # after 0.6, 1.2 and 2.4 s
    control.lookups.cancel(TARGET)
    control.lookups.start(5.0, TARGET, NONCE + 2)
    control.receive(5.0 + RTT, asked_servers(control)[0], MapReply(NONCE + 2, (record(),)))
    control.lookups.start(6.0, TARGET, NONCE + 3, ask_many=True)
    assert len(asked_servers(control)) == 3


def test_only_a_more_urgent_purpose_replaces_a_pending_lookup() -> None:
    control = Control()
    assert control.lookups.start(0.0, TARGET, 5)
    assert control.lookups.start(0.0, TARGET, DOUBT + 5)
    assert not control.lookups.start(0.0, TARGET, DOUBT + 6)
    assert control.lookups.start(0.0, TARGET, NONCE)
    assert not control.lookups.start(0.0, TARGET, DOUBT + 7)
    assert len(control.lookups) == 1
    assert control.receive(0.1, "ms1", MapReply(DOUBT + 5, (record(),))) is None


def test_after_a_failed_handshake_every_server_is_asked() -> None:
    control = Control()
    control.measured()
    control.lookups.start(1.0, TARGET, NONCE, ask_many=True)
    assert sorted(asked_servers(control)) == ["ms1", "ms2", "ms3"]


def test_a_lookup_beyond_the_pending_limit_is_refused_and_counted() -> None:
    control = Control(Settings(max_lookups=1))
    assert control.lookups.start(0.0, TARGET, NONCE)
    assert not control.lookups.start(0.0, net("10.66.3.1/32"), NONCE + 1)
    assert control.counters["lookup_limit_reached"] == 1


def test_an_address_scan_is_rate_limited_even_if_its_lookups_end_at_once() -> None:
    control = Control(Settings(max_lookups=10, lookups_per_s=4))

    def admitted(now: float) -> int:
        count = 0
        for _ in range(50):
            count += control.lookups.start(now, TARGET, NONCE)
            control.lookups.cancel(TARGET)
        return count

    assert [admitted(now) for now in (0.0, 1.0, 1.5, 100.0)] == [10, 4, 2, 10]
    assert control.lookups.start(100.0, TARGET, DOUBT + 5), "a revalidation is never paced"


def test_lookup_retries_are_rate_limited_but_every_server_is_queried_once() -> None:
    control = Control(Settings(max_lookups=40, lookups_per_s=4))
    control.measured(RTT)
    for number in range(20):
        assert control.lookups.start(1.0, net(f"10.66.3.{number}/32"), NONCE + number)
    while (now := control.deadline()) < 3.0:
        control.on_timer(now)
    asked = [name for name, request in control.requests(None) if request.nonce >= NONCE]
    for server in ("ms1", "ms2", "ms3"):
        assert 4 <= asked.count(server) - 20 <= 2 * 4
    assert control.lookups.start(3.0, TARGET, NONCE + 20), "retries leave room for first packets"


def test_retries_back_off_until_the_timeout() -> None:
    control = Control()
    control.lookups.start(0.0, TARGET, NONCE)
    times = [0.0]
    answers: list[LookupFinished] = []
    while not answers:
        now = control.deadline()
        answers = control.on_timer(now)
        if answers or control.requests():
            times.append(now)
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert max(gaps) <= 2.2
    assert 10 <= times[-1] <= 12.2
    assert 6 <= len(times) <= 14
    assert (answers[0].update.refusal, answers[0].lookup.server) == (None, None)
    assert (
        control.lookups.cached_refusal(TARGET.network_address) is None
    )  # A timeout is not cached.


def test_a_non_authoritative_answer_waits_for_a_better_one() -> None:
    control = Control()
    control.lookups.start(0.0, TARGET, NONCE)
    unconfirmed = MapReply(NONCE, (record(authoritative=False),))
    assert control.receive(0.01, "ms1", unconfirmed) is None
    answer = control.receive(0.02, "ms2", MapReply(NONCE, (record(),)))
    assert answer is not None
    assert answer.update.mappings[0].confirmed == 0.0, "as of the request"


def test_a_non_authoritative_answer_is_used_if_no_better_one_comes() -> None:
    control = Control()
    control.lookups.start(0.0, TARGET, NONCE)
    unconfirmed = MapReply(NONCE, (record(authoritative=False),))
    control.receive(0.01, "ms1", unconfirmed)
    ((at, answer),) = control.run(0.01, 0.2)
    assert at <= 0.2
    assert [mapping.confirmed for mapping in answer.update.mappings] == [None]
    control.lookups.start(1.0, TARGET, NONCE + 1)
    late = MapReply(NONCE + 1, (record(authoritative=False),))
    answers = [control.receive(1.01, name, late) for name in ("ms1", "ms2", "ms3")]
    assert [answer is not None for answer in answers] == [False, False, True]


def test_a_reply_delayed_beyond_any_plausible_rtt_is_not_authoritative() -> None:
    control = Control()
    control.lookups.start(0.0, TARGET, NONCE)
    late = [
        control.receive(ANSWER_TIMEOUT_S + 0.01, name, MapReply(NONCE, (record(),)))
        for name in ("ms1", "ms2", "ms3")
    ]
    assert late[:2] == [None, None]
    assert late[2] is not None
    assert late[2].update.mappings[0].confirmed is None


def test_a_negative_answer_is_cached_briefly_and_removes_the_known_peer() -> None:
    control = Control(saved=Saved(peers=(known(),)))
    control.lookups.start(0.0, TARGET, NONCE)
    answer = control.receive(0.01, "ms1", MapReply(NONCE, (NEGATIVE,)))
    assert answer is not None
    assert answer.update.refusal is Refusal.UNREACHABLE
    assert control.saved.peers == ()
    assert control.lookups.cached_refusal(TARGET.network_address) is Refusal.UNREACHABLE
    control.on_timer(3.1)
    assert control.lookups.cached_refusal(TARGET.network_address) is None


def test_a_non_authoritative_denial_withdraws_nothing() -> None:
    control = Control(saved=Saved(peers=(known(),)))
    control.lookups.start(0.0, TARGET, NONCE)
    unconfirmed = MapReply(NONCE, (replace(NEGATIVE, authoritative=False),))
    answers = [control.receive(0.01, name, unconfirmed) for name in ("ms1", "ms2", "ms3")]
    assert answers[2] is not None
    assert answers[2].update.refusal is Refusal.UNREACHABLE
    assert control.saved.peers == (known(),)


@pytest.mark.parametrize("offset", [1, -1])
def test_a_reply_with_another_nonce_or_without_records_is_ignored(offset: int) -> None:
    control = Control()
    control.lookups.start(0.0, TARGET, NONCE)
    assert control.receive(0.01, "ms1", MapReply(NONCE + offset, (record(),))) is None
    assert control.receive(0.01, "ms1", MapReply(NONCE, ())) is None
    assert len(control.lookups) == 1


# ------------------------------------------------------------------------------------ known peers


def known(key: bytes = LOW_KEY, prefix: str = str(TARGET), confirmed: float = 5.0) -> Mapping:
    prefixes = {net(prefix): 5}
    return Mapping(
        type(LOW_KEY)(key), (), prefixes, confirmed + 3600, confirmed, peer_id=id_of(key)
    )


def test_a_lookup_falls_back_to_the_peer_cache_when_no_server_answers() -> None:
    control = Control()
    control.known_peers.add(known())
    control.lookups.start(10.0, TARGET, NONCE)
    ((at, answer),) = control.run(10.0, 13.0)
    assert at < 12.0
    (mapping,) = answer.update.mappings
    assert (mapping.key, mapping.confirmed, dict(mapping.prefixes)) == (LOW_KEY, None, {TARGET: 0})
    assert mapping.expires == 5.0 + Settings().unconfirmed_s
    control.lookups.start(13.0, TARGET, NONCE + 1)  # The servers count as unresponsive now.
    ((at, _),) = control.run(13.0, 14.0)
    assert at <= 13.2


def test_the_known_peer_with_the_longest_prefix_is_used() -> None:
    control = Control()
    control.known_peers.add(known())
    control.known_peers.add(known(HIGH_KEY, "10.66.2.0/24"))
    for address, key in (("10.66.2.1", LOW_KEY), ("10.66.2.2", HIGH_KEY), ("10.66.3.1", None)):
        mapping = control.known_peers.longest_match(10.0, ipaddress.ip_address(address))
        assert (mapping and mapping.key) == key


def test_known_peers_survive_a_restart() -> None:
    control = Control()
    control.known_peers.add(known())
    assert [peer.expires for peer in control.saved.peers] == [
        EPOCH + 5.0 + Settings().unconfirmed_s
    ]
    restarted = Control(saved=Saved(peers=control.saved.peers))
    restarted.lookups.start(1.0, TARGET, NONCE)
    assert len(restarted.run(1.0, 4.0)) == 1


def test_the_oldest_known_peer_is_evicted_and_expired_ones_are_not_used() -> None:
    control = Control(Settings(max_known_peers=1, unconfirmed_s=100.0))
    control.known_peers.add(known())
    control.known_peers.add(known(HIGH_KEY, "10.66.3.1/32", 6.0))
    control.run(6.0, 50.0)
    assert [mapping.key for mapping in control.saved.peers] == [HIGH_KEY]
    control.lookups.start(107.0, net("10.66.3.1/32"), NONCE)
    ((_, answer),) = control.run(107.0, 120.0)
    assert answer.update.mappings == []
    disabled = Control(Settings(max_known_peers=0))
    disabled.known_peers.add(known())
    disabled.run(5.0, 50.0)
    assert disabled.saved.peers == ()


@pytest.mark.parametrize("how", ["revoked", "withdrawn"])
def test_a_revoked_or_withdrawn_known_peer_is_forgotten_at_once(how: str) -> None:
    control = Control(saved=Saved(peers=(known(),)))
    gone = revocation() if how == "revoked" else record(ttl_minutes=0, version=6)
    control.known_peers.remove_ended(control.records.read(7.0, [gone]))
    assert control.saved.peers == ()


def test_a_known_peer_that_lost_a_prefix_is_forgotten() -> None:
    control = Control(saved=Saved(peers=(known(),)))
    control.known_peers.remove_outdated(known())
    assert len(control.saved.peers) == 1
    control.known_peers.remove_outdated(known(LOW_KEY, "10.66.3.1/32"))
    assert list(control.saved.peers) == []


def numbered_peer(number: int) -> Mapping:
    address = ipaddress.ip_address("10.66.100.0") + number
    return replace(known(number.to_bytes(32), f"{address}/32"), peer_id=PeerId(number))


def test_a_known_peer_replaces_those_with_its_key_its_id_or_its_prefix() -> None:
    peers = tuple(map(numbered_peer, (1, 2, 3, 4)))
    control = Control(saved=Saved(peers=peers))
    control.known_peers.add(replace(peers[0], peer_id=PeerId(2), prefixes=peers[2].prefixes))
    assert [peer.peer_id for peer in control.saved.peers] == [2, 4]
    # The former prefix and the former ID of that key are free again.
    control.known_peers.add(replace(peers[0], key=HIGH_KEY))
    assert [peer.peer_id for peer in control.saved.peers] == [1, 2, 4]


def cost_of_changes(size: int) -> int:
    """Return the function calls needed to add, change and remove a peer in a full cache."""
    saved = Saved(peers=tuple(map(numbered_peer, range(1, size + 1))))
    cache = Control(Settings(max_known_peers=size), saved=saved).known_peers
    peer = known()

    def change() -> None:
        cache.add(peer)
        cache.set_rights(peer, peer)
        cache.remove_outdated(peer)
        cache.remove_prefix(TARGET)

    calls = count_calls(change)
    assert len(saved.peers) == size - 1
    return calls


def test_the_cost_of_a_peer_cache_update_is_independent_of_the_cache_size() -> None:
    assert cost_of_changes(1000) < 1.5 * cost_of_changes(10)


# ----------------------------------------------------------------------------------------- traces


def test_a_traced_lookup_records_the_reply_and_the_report_of_each_server() -> None:
    control = Control()
    eid = ipaddress.ip_address("10.66.2.1")
    traces = {trace.name: trace for trace in control.traces.start(1.0, eid, NONCE)}
    requests = control.requests(host_prefix(eid))
    assert {SyncToken.of(sent.xtr).since for _, sent in requests if sent.xtr} == {TRACED}
    control.receive(1.1, "ms1", MapReply(NONCE, (record(),)))
    report = Report(9, 0.001, None)
    control.receive(1.2, "ms1", MapNotify(NONCE, (), xtr=report.xtr()))
    control.receive(1.3, "ms2", MapNotify(NONCE + 1, (), xtr=report.xtr()))
    assert traces["ms1"].answered_s == pytest.approx(0.1)
    assert (traces["ms1"].records, traces["ms1"].authoritative) == ((record(),), True)
    trace = traces["ms1"]
    assert Report(trace.index or 0, trace.notified_s, trace.acknowledged_s) == report
    assert traces["ms2"].index is None
    assert control.sent() == []  # A report needs no acknowledgement.


def test_the_first_lookup_asks_every_server() -> None:
    """It measures their round trips. An idle agent would otherwise never ask some of them."""
    control = Control()
    control.on_timer(0.0)
    asked = [name for name, _ in control.requests(IDENTITY.control_prefix)]
    assert sorted(asked) == ["ms1", "ms2", "ms3"]
