"""Unsolicited messages to agents: peer notifications, changes, withdrawals, revocations."""

import ipaddress
from dataclasses import replace
from itertools import chain

import pytest
from msgspec import structs

from support.builders.tables import (
    CLUSTER,
    NONCE,
    SETTINGS,
    Network,
    control,
    enrolled,
    key,
    mapped,
    notifies,
    prefix,
    replies,
    revocation,
    sent,
    server,
    unmapped,
)
from support.builders.tables import told as tells
from wgmap.addresses import prefix_from_bytes
from wgmap.identifiers import PeerNumber, TenantId
from wgmap.limits.token_bucket import Rate
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import NOTIFIES, Eid, MapNotify, MapNotifyAck, MapRequest
from wgmap.lisp.messages import Action as MapReplyAction
from wgmap_cluster.policy.access import UNRESTRICTED
from wgmap_cluster.responder import notifier, outbox
from wgmap_cluster.responder.actions import Action
from wgmap_cluster.responder.outbox import (
    CHANGE_ATTEMPTS,
    MAX_IN_FLIGHT,
    MAX_REVOCATION_RECORDS,
)
from wgmap_cluster.responder.subscriptions import STOPPED_S
from wgmap_cluster.state.peer_spec import GroupSpec, PeerSpec
from wgmap_cluster.state.rows import Mapping, Peer, Row, Tenant, tombstone
from wgmap_cluster.stream.messages import Barrier, ResponderNote

THREE = (
    enrolled("a1"),
    enrolled("a2"),
    enrolled("a3"),
    mapped("a1", "10.66.1.1/32"),
    mapped("a1", "fd66::1/128"),
    mapped("a2", "10.66.2.1/32"),
    mapped("a3", "10.66.3.1/32"),
)


RLOC = "192.0.2.99"


def told(actions: list[Action], name: str) -> list[MapNotify]:
    """Return the notifications that were pushed to an agent."""
    return [notify for address, notify in notifies(actions) if address == control(name)]


def prefixes(notify: MapNotify) -> set[str]:
    return {str(record.eid.prefix) for record in notify.records}


def revoked_ids(notify: MapNotify) -> list[int]:
    action = MapReplyAction.AUTHENTICATION_FAILURE
    return [record.peer_id for record in notify.records if record.action is action]


def acknowledge(network: Network, name: str, push: MapNotify) -> None:
    network.send(name, encode(MapNotifyAck(push.nonce, push.records)))


def settled(*rows: Row) -> Network:
    """Return a network in which a1 has looked up a2, and all notifications are acknowledged."""
    network = Network(*THREE, *rows)
    network.acknowledge(network.ask("a1", "10.66.2.1/32"))
    return network


# ----------------------------------------------------------------------- peer notifications


def test_the_destination_gets_all_records_of_the_requester_before_the_reply_is_sent() -> None:
    network = Network(*THREE)
    actions = network.ask("a1", "10.66.2.1/32")
    assert [type(decode(s.datagram)).__name__ for s in sent(actions)] == ["MapNotify", "MapReply"]
    (push,) = told(actions, "a2")
    assert prefixes(push) == {"10.66.1.1/32", "fd66::1/128"}
    assert push.records[0].locators[0].key == key("a1")
    assert (push.authentication.algorithm, push.authentication.data) == (0, b"")
    assert sent(actions)[0].destination == (control("a2"), 4342)


@pytest.mark.parametrize("by_snapshot", [False, True])
def test_the_first_record_has_the_name_and_a_rename_reaches_subscribers(by_snapshot: bool) -> None:
    network = Network(*THREE)
    actions = network.ask("a2", "10.66.1.1/32")
    network.acknowledge(actions)
    assert [record.peer_name for record in replies(actions)[0].records] == ["a1", ""]
    assert [record.peer_name for record in told(actions, "a1")[0].records] == ["a2"]
    renamed = structs.replace(enrolled("a1"), name="web1")
    if by_snapshot:
        actions = network.copy(2, CLUSTER, renamed, *THREE[1:])
    else:
        actions = network.change(renamed)
    [(address, push)] = notifies(actions)
    assert (address, push.records[0].peer_name) == (control("a2"), "web1")


@pytest.mark.parametrize("by_snapshot", [False, True])
def test_the_role_of_a_group_reaches_the_subscribers_of_its_members(by_snapshot: bool) -> None:
    def group(*, is_exit: bool) -> Peer:
        spec = PeerSpec((), is_exit=is_exit, as_group=GroupSpec(b""))
        return structs.replace(enrolled("a9"), spec=spec)

    host = enrolled("a1")
    number = group(is_exit=True).number
    rows = structs.replace(host, spec=structs.replace(host.spec, group=number)), *THREE[1:]
    network = Network(group(is_exit=True), *rows)
    actions = network.ask("a2", "10.66.1.1/32")
    network.acknowledge(actions)
    assert replies(actions)[0].records[0].is_exit
    if by_snapshot:
        actions = network.copy(2, CLUSTER, group(is_exit=False), *rows)
    else:
        actions = network.change(group(is_exit=False))
    [push] = told(actions, "a2")
    assert not push.records[0].is_exit


def test_a_lookups_notification_is_sent_once_for_each_copy_of_the_lookup() -> None:
    network = Network(*THREE)
    for nonce in (NONCE, NONCE, NONCE + 1):
        (push,) = told(network.ask("a1", "10.66.2.1/32", nonce=nonce), "a2")
        assert push.nonce == nonce
    assert told(network.tick(60), "a2") == []
    assert told(network.ask("a2", "10.66.99.1/32"), "a2") == [], "nor is it parked"


def test_a_change_is_retransmitted_with_backoff_until_its_last_attempt() -> None:
    network = settled()
    (first,) = told(network.change(version(2)), "a1")
    start = network.now
    times = []
    for _ in range(1000):
        again = told(network.tick(0.01), "a1")
        assert all(notify == first for notify in again)
        times += [network.now - start] * len(again)
    assert times == pytest.approx([0.05, 0.15, 0.35, 0.75, 1.55, 3.15, 6.15, 9.15], abs=0.02)
    assert len(times) + len(told(network.tick(60), "a1")) == CHANGE_ATTEMPTS - 1
    assert network.service.counters["notification.timed_out"] == 1


def test_only_the_agents_own_acknowledgement_with_the_nonce_ends_retransmission() -> None:
    network = Network(*THREE)
    network.ask("a2", "10.66.3.1/32", nonce=1)
    (push,) = told(network.change(version(2, "a3")), "a2")
    network.send("a3", encode(MapNotifyAck(push.nonce, push.records)))
    network.send("a2", encode(MapNotifyAck(push.nonce ^ 1, push.records)))
    assert network.service.counters["notification.unknown_ack"] == 2
    assert len(told(network.tick(0.06), "a2")) == 1
    network.send("a2", encode(MapNotifyAck(push.nonce, push.records)))
    assert network.service.counters["notification.acknowledged"] == 1
    assert told(network.tick(60), "a2") == []


def test_a_newer_change_replaces_the_pending_one_and_needs_its_own_acknowledgement() -> None:
    network = settled()
    (first,) = told(network.change(version(2)), "a1")
    (second,) = told(network.change(version(3)), "a1")
    acknowledge(network, "a1", first)  # it was in transit, and says nothing about the change
    assert told(network.tick(0.06), "a1") == [second]
    acknowledge(network, "a1", second)
    assert told(network.tick(60), "a1") == []


@pytest.mark.parametrize("eids", [("10.66.2.1/32",), ("10.66.2.1/32", "10.66.3.1/32")])
def test_the_nonce_of_a_lookup_says_whether_its_destination_is_notified(
    eids: tuple[str, ...],
) -> None:
    network = Network(*THREE)
    for refresh in (False, True):
        for nonce in (0, NOTIFIES - 1, NOTIFIES, NOTIFIES | NOTIFIES - 1):
            actions = network.ask("a1", *eids, nonce=nonce, refresh=refresh)
            if refresh:
                (barrier,) = actions
                assert isinstance(barrier, Barrier)
                actions = network.barrier(barrier.number)
            assert {reply.nonce for reply in replies(actions)} == {nonce}
            nonces = [notify.nonce for _, notify in notifies(actions)]
            assert nonces == (len(eids) * [nonce] if nonce & NOTIFIES else [])
            network.acknowledge(actions)


def test_a_lookup_without_the_notify_bit_still_subscribes_to_changes() -> None:
    network = Network(*THREE)
    assert notifies(network.ask("a1", "10.66.2.1/32", nonce=7)) == []
    (push,) = told(network.change(mapped("a2", "10.66.2.1/32", version=2)), "a1")
    assert not push.nonce & NOTIFIES


def test_two_requesters_with_the_same_nonce_are_both_notified_to_the_destination() -> None:
    network = Network(*THREE)
    pushes = [told(network.ask(name, "10.66.2.1/32"), "a2")[0] for name in ("a1", "a3")]
    assert [push.nonce for push in pushes] == [NONCE, NONCE]
    assert [push.records[0].peer_name for push in pushes] == ["a1", "a3"]


def test_the_receipt_of_a_lookups_notification_does_not_acknowledge_a_later_change() -> None:
    network = Network(*THREE)
    (first,) = told(network.ask("a1", "10.66.2.1/32"), "a2")
    (moved,) = told(network.change(mapped("a1", "10.66.1.1/32", version=2)), "a2")
    assert (moved.nonce & NOTIFIES, moved.want_ack, moved.records[0].version) == (0, True, 2)
    acknowledge(network, "a2", first)
    assert told(network.tick(0.06), "a2") == [moved]


def test_a_revocation_never_has_the_nonce_of_a_lookup() -> None:
    network = Network(*THREE)
    network.ask("a1", "10.66.2.1/32")
    (push,) = told(network.change(revocation(1, "a1", "10.66.1.1/32")), "a2")
    assert not push.nonce & NOTIFIES


def test_a_repeated_lookup_notifies_the_destination_of_the_requesters_present_name() -> None:
    network = Network(*THREE)
    network.ask("a1", "10.66.2.1/32")
    for name in ("b1", "a1"):
        network.change(structs.replace(enrolled("a1"), name=name))
        (push,) = told(network.ask("a1", "10.66.2.1/32"), "a2")
        assert push.records[0].peer_name == name


def test_a_lookup_by_an_unregistered_peer_or_for_itself_causes_no_notification() -> None:
    network = Network(*THREE, enrolled("a6"))
    assert notifies(network.ask("a6", "10.66.2.1/32")) == []
    assert notifies(network.ask("a1", "10.66.1.1/32")) == []
    assert notifies(network.ask("a1", "10.66.99.1/32")) == []


def test_peer_notifications_are_limited_for_requester_and_destination_and_counted() -> None:
    settings = replace(
        SETTINGS, per_pair=Rate(per_s=1.0, burst=3), per_destination=Rate(per_s=1.0, burst=5)
    )
    network = Network(*THREE, settings=settings)
    asked = [network.ask("a1", "10.66.2.1/32") for _ in range(10)]
    assert sum(bool(notifies(actions)) for actions in asked) == 3
    assert all(replies(actions) for actions in asked)
    assert network.service.counters["notification.rate_limited.requester"] == 7
    asked = [network.ask("a3", "10.66.2.1/32") for _ in range(3)]
    assert sum(bool(notifies(actions)) for actions in asked) == 2
    assert network.service.counters["notification.rate_limited.destination"] == 1


# ----------------------------------------------------------------------------------- changes


def test_a_change_is_sent_at_once_to_both_requester_and_destination_of_a_lookup() -> None:
    network = settled()
    actions = network.change(mapped("a2", "10.66.2.1/32", version=2, rloc="192.0.2.99"))
    (push,) = told(actions, "a1")
    assert [str(at.address) for at in push.records[0].locators] == ["192.0.2.99"]
    assert push.records[0].version == 2
    assert told(actions, "a3") == told(actions, "a2") == []
    actions = network.change(mapped("a1", "10.66.1.1/32", version=2, rloc="192.0.2.98"))
    (push,) = told(actions, "a2")  # it caches the requester, though it never asked
    assert prefixes(push) == {"10.66.1.1/32", "fd66::1/128"}
    repeated = told(network.tick(60), "a2")
    assert len(repeated) == CHANGE_ATTEMPTS - 1


def test_an_agent_that_has_stopped_is_not_notified() -> None:
    network = settled()
    network.now += STOPPED_S
    assert notifies(network.change(mapped("a2", "10.66.2.1/32", version=2))) == []


def test_an_unchanged_row_causes_no_notification() -> None:
    network = settled()
    assert network.change(mapped("a2", "10.66.2.1/32")) == []


def test_a_notification_lists_all_current_mappings_of_a_peer_and_no_withdrawn_ones() -> None:
    network = settled(mapped("a2", "fd66::2/128"))
    (push,) = told(network.change(unmapped("fd66::2/128")), "a1")
    (left,) = push.records
    assert (str(left.eid.prefix), left.ttl_minutes) == ("10.66.2.1/32", 60)
    assert (left.peer_id, left.partial) == (2, False)


def test_the_last_mapping_of_a_peer_is_withdrawn_from_all_subscribers() -> None:
    network = settled()
    (push,) = told(network.change(unmapped("10.66.2.1/32")), "a1")
    assert [(str(r.eid.prefix), r.ttl_minutes) for r in push.records] == [("10.66.2.1/32", 0)]
    assert push.records[0].peer_id == 2


def test_changes_of_a_router_with_many_holes_in_its_prefix_are_notified_normally() -> None:
    others = enrolled("a3", *(f"10.66.1.{n}/32" for n in range(2, 250, 4)))
    network = Network(enrolled("a1"), enrolled("a2"), mapped("a2", "10.66.2.1/32"), others)
    network.change(router := mapped("a1", "10.66.1.0/24"))
    actions = network.ask("a1", "10.66.2.1/32")
    (push,) = told(actions, "a2")
    assert "10.66.1.248/29" in prefixes(push), "as the destination of its lookup"
    assert push.records[0].partial
    network.acknowledge(actions)
    moved = structs.replace(mapped("a1", "10.66.1.0/24", rloc=RLOC), version=router.version + 1)
    (push,) = told(network.change(moved), "a2")
    assert {str(record.locators[0].address) for record in push.records} == {RLOC}
    assert not push.records[0].partial, "earlier subprefixes may be wrong now"


def test_a_prefix_enrolled_inside_a_mapping_is_cut_out_at_the_mappings_subscribers() -> None:
    network = Network(*THREE, enrolled("a40"), mapped("a40", "10.66.40.0/24"))
    network.acknowledge(network.ask("a1", "10.66.40.7/32"))
    actions = network.change(enrolled("a5", "10.66.40.0/25"))
    assert [prefixes(notify) for notify in told(actions, "a1")] == [{"10.66.40.128/25"}]
    network.acknowledge(actions)
    assert told(network.change(mapped("a5", "10.66.40.7/32")), "a1") == [], "it costs a40 nothing"
    (push,) = told(network.change(enrolled("a5", "10.66.40.0/25", revoked=True)), "a1")
    assert prefixes(push) == {"10.66.40.0/24"}


def test_an_agent_with_a_negative_answer_is_notified_when_the_eid_is_registered() -> None:
    network = Network(*THREE, enrolled("a4"))
    network.ask("a1", "10.66.4.1/32")
    (push,) = told(network.change(mapped("a4", "10.66.4.0/24")), "a1")
    assert prefixes(push) == {"10.66.4.0/24"}
    network.ask("a3", "10.66.5.1/32")
    network.now += 61
    assert told(network.change(mapped("a4", "10.66.5.0/24")), "a3") == []


def test_negative_subscriptions_are_per_tenant_and_evict_none_of_other_agents() -> None:
    other = enrolled("a7", "10.66.0.0/16", tenant=TenantId(7))
    network = Network(*THREE, enrolled("a4"), other)
    network.ask("a3", "10.66.4.1/32")
    for count in range(5000):
        network.now += 0.001
        network.ask("a1", f"10.66.{100 + count % 100}.{count // 100}/32")
    assert told(network.change(mapped("a7", "10.66.4.1/32", tenant=TenantId(7))), "a3") == []
    (push,) = told(network.change(mapped("a4", "10.66.4.1/32")), "a3")
    assert prefixes(push) == {"10.66.4.1/32"}


def test_a_postponed_change_shows_in_the_gauges_until_it_is_sent() -> None:
    network = settled()
    gauges = network.service._notifier.gauges
    for version in range(2, 102):
        network.change(mapped("a2", "10.66.2.1/32", version=version))
    assert gauges(network.now)["tenants_notifying"] == 1
    network.tick(1.0)
    assert gauges(network.now)["tenants_notifying"] == 0


def test_a_tenant_without_work_loses_its_queue_and_is_still_notified(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("wgmap_cluster.responder.notifier.MAX_IDLE_TENANTS", 0)
    network = Network(*THREE, enrolled("a4"))
    network.change(mapped("a2", "10.66.2.1/32", version=2))
    network.tick(1.0)
    assert not network.service._notifier._queues
    network.ask("a3", "10.66.4.1/32")
    (push,) = told(network.change(mapped("a4", "10.66.4.1/32")), "a3")
    assert prefixes(push) == {"10.66.4.1/32"}


def test_many_changes_of_one_subject_are_coalesced() -> None:
    network = settled()
    pushes = []
    for version in range(2, 102):
        pushes += told(network.change(mapped("a2", "10.66.2.1/32", version=version)), "a1")
    assert len(pushes) < 30
    later = told(network.tick(1.0), "a1")
    assert later[-1].records[0].version == 101
    assert network.service.counters["notification.coalesced"] >= 1


@pytest.mark.parametrize(("prefix_count", "per_s"), [(1, 5), (64, 1)])
def test_a_peer_with_many_prefixes_is_published_less_often(prefix_count: int, per_s: int) -> None:
    network = settled()
    for host in range(2, prefix_count + 1):
        network.change(mapped("a2", f"10.66.2.{host}/32"))

    def churn(versions: range) -> int:
        """Change the mapping 20 times a second; return the number of published versions."""
        published = set()
        for version in versions:
            actions = network.tick(0.05)
            actions += network.change(mapped("a2", "10.66.2.1/32", version=version))
            for push in told(actions, "a1"):
                published.add(max(record.version for record in push.records))
                acknowledge(network, "a1", push)
        return len(published)

    churn(range(2, 100))  # This spends the burst.
    assert churn(range(100, 300)) == pytest.approx(10 * per_s, rel=0.25)


def test_a_plain_lisp_client_gets_a_solicit_map_request_after_a_change() -> None:
    network = Network(*THREE, enrolled("a5"), mapped("a5", "10.66.5.0/24", plain=True))
    assert len(replies(network.ask("a5", "10.66.2.1/32"))) == 1
    actions = network.change(mapped("a2", "10.66.2.1/32", version=2))
    (smr,) = [decode(s.datagram) for s in sent(actions) if s.destination[0] == control("a5")]
    assert isinstance(smr, MapRequest)
    assert smr.smr
    assert smr.source_eid is not None
    assert str(smr.source_eid.prefix) == "10.66.2.1/32"
    assert str(smr.records[0].eid.prefix) == "10.66.5.0/24"


def test_a_plain_client_is_notified_of_the_change_of_a_prefix_by_an_address_in_it() -> None:
    network = Network(*THREE, enrolled("a5"), mapped("a5", "10.66.5.0/24", plain=True))
    network.change(mapped("a2", "10.66.32.0/20"))
    network.ask("a5", "10.66.40.1/32")
    actions = network.change(mapped("a2", "10.66.32.0/20", version=2))
    solicited = [decode(s.datagram) for s in sent(actions) if s.destination[0] == control("a5")]
    sources = [message.source_eid for message in solicited if isinstance(message, MapRequest)]
    assert Eid(ipaddress.ip_network("10.66.32.0/32")) in sources


def test_a_plain_lisp_client_is_notified_of_a_withdrawn_mapping() -> None:
    """Otherwise the client would send to the old locator for up to an hour."""
    network = Network(*THREE, enrolled("a5"), mapped("a5", "10.66.5.0/24", plain=True))
    network.ask("a5", "10.66.2.1/32")
    actions = network.change(unmapped("10.66.2.1/32"))
    (smr,) = [decode(s.datagram) for s in sent(actions) if s.destination[0] == control("a5")]
    assert isinstance(smr, MapRequest)
    assert smr.source_eid == Eid(ipaddress.ip_network("10.66.2.1/32"))


def test_changes_of_the_server_list_are_sent_to_its_subscribers() -> None:
    network = Network(*THREE, server("ms1"))
    network.ask("a1", "fd77:676d:6170::/64")
    (push,) = told(network.change(server("ms2")), "a1")
    assert prefixes(push) == {"fd77:676d:6170::1001/128", "fd77:676d:6170::1002/128"}


# ------------------------------------------------------------------------ unreachable agents


def version(number: int, name: str = "a2") -> Mapping:
    where = f"10.66.{int(name[1:]) % 256}.{1 + int(name[1:]) // 256}/32"
    return mapped(name, where, version=number, rloc=RLOC)


def test_an_unreachable_agent_gets_the_current_state_when_it_sends_any_message() -> None:
    network = settled(mapped("a2", "fd66::2/128"))
    network.change(unmapped("fd66::2/128"))
    assert len(told(network.tick(100), "a1")) == CHANGE_ATTEMPTS - 1
    for number in range(2, 50):
        assert len(told(network.change(version(number)), "a1")) == 1, "it may be back"
        assert told(network.tick(10), "a1") == []
    assert waiting(network) == 1, "however often the peer changes"
    (push,) = told(network.ask("a1", "10.66.99.1/32"), "a1")
    assert [(record.ttl_minutes, record.version) for record in push.records] == [(60, 49)]
    assert len(told(network.tick(100), "a1")) == CHANGE_ATTEMPTS - 1
    network.acknowledge(network.ask("a1", "10.66.99.1/32"))
    assert waiting(network) == 0


def test_a_lookups_notification_is_sent_even_to_an_unreachable_agent() -> None:
    network = settled()
    network.change(version(2))
    network.tick(100)
    assert len(told(network.ask("a3", "10.66.1.1/32"), "a1")) == 1


@pytest.mark.parametrize("before", [42.0, 100.0])
def test_an_agent_that_is_back_just_after_the_last_attempt_is_notified_all_the_same(
    before: float,
) -> None:
    network = settled()
    network.change(version(2))
    network.tick(before)
    network.change(*[version(3)] * (before == 100.0))  # it is unreachable: that is sent once
    network.tick(1)
    network.ask("a1", "10.66.99.1/32")
    network.tick(10)
    assert told(network.ask("a1", "10.66.99.1/32"), "a1")


def test_retransmissions_to_an_active_agent_that_never_acknowledges_end() -> None:
    network = settled()
    network.change(version(2))
    for _ in range(100):
        network.tick(1)
        network.ask("a1", "10.66.99.1/32")
    assert told(network.tick(100), "a1") == []
    assert waiting(network) == 0


def test_the_pending_notifications_of_an_unreachable_agent_are_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(outbox, "MAX_PENDING", 5)
    names = [f"a{number}" for number in range(10, 40)]
    network = settled(*(row for name in names for row in (enrolled(name), version(1, name))))
    for name in names:
        network.acknowledge(network.ask("a1", f"10.66.{name[1:]}.1/32"))
    for name in names:
        network.change(version(2, name))
        network.tick(60)
    assert 0 < waiting(network) <= 5


def waiting(network: Network) -> int:
    """Return the responder's count of unacknowledged notifications."""
    messages = tells(network.tick(1.0))
    return [message for message in messages if isinstance(message, ResponderNote)][-1].counters[
        "notifications_pending"
    ]


def test_changes_in_flight_to_one_agent_are_limited_and_do_not_delay_lookups() -> None:
    names = [f"a{number}" for number in range(10, 10 + MAX_IN_FLIGHT + 100)]
    rows = [(enrolled(name), version(1, name)) for name in names]
    network = settled(*(row for pair in rows for row in pair))
    wanted = {str(prefix_from_bytes(mapping.prefix)) for _, mapping in rows}
    for eid in wanted:
        network.acknowledge(network.ask("a1", eid))
    pushed = network.change(*(version(2, name) for name in names))
    assert len(told(pushed, "a1")) == MAX_IN_FLIGHT
    assert told(network.ask("a3", "10.66.1.1/32"), "a1"), "in the same batch"
    seen: set[str] = set()
    while pushed:
        seen |= {prefix for push in told(pushed, "a1") for prefix in prefixes(push)}
        pushed = network.acknowledge(pushed)
    assert seen == wanted


# ------------------------------------------------------------------------------- revocations


def revoked(network: Network, name: str) -> list[Action]:
    number = int(name[1:])
    return network.change(
        enrolled(name, revoked=True),
        unmapped(f"10.66.{number}.1/32"),
        revocation(number, name, f"10.66.{number}.0/24"),
    )


def test_a_revocation_is_sent_to_all_agents_and_retransmitted_for_long() -> None:
    network = settled()
    actions = revoked(network, "a2")
    for name in ("a1", "a3"):
        (push,) = told(actions, name)
        assert prefixes(push) == {"0.0.0.0/32"}, "an agent may never have met it"
        assert {record.ttl_minutes for record in push.records} == {0}
        assert revoked_ids(push) == [2]
    assert told(actions, "a2") == []
    assert len(told(network.tick(300), "a3")) == CHANGE_ATTEMPTS - 1
    assert network.ask("a2", "10.66.1.1/32") == []


def test_a_withdrawal_of_the_same_prefix_does_not_replace_a_revocation() -> None:
    """An earlier or simultaneous withdrawal of the same prefix must not replace the revocation."""
    for before in ((), (unmapped("10.66.2.1/32"),)):
        network = settled()
        network.change(*before)
        changes = (
            enrolled("a2", revoked=True),
            unmapped("10.66.2.1/32"),
            revocation(2, "a2", "10.66.2.1/32"),
        )
        (push,) = told(network.change(*changes), "a3")
        assert revoked_ids(push) == [2]


def test_subscribers_get_a_second_revocation_while_the_first_goes_to_all_agents() -> None:
    crowd = range(300, 1300)
    rows = [row for n in crowd for row in (enrolled(f"a{n}"), _host(n))]
    subscriber = f"a{crowd[-1]}"  # the last in a round
    network = Network(*THREE, *rows)
    network.acknowledge(network.ask(subscriber, "10.66.3.1/32"))
    actions = revoked(network, "a2")
    assert told(actions, subscriber) == []
    second = revoked(network, "a3")
    address, first_sent = notifies(second)[0]
    assert (address, revoked_ids(first_sent)) == (control(subscriber), [3])
    actions += second + network.tick(0.2)
    for name in ("a1", f"a{crowd[0]}", f"a{crowd[-2]}"):
        assert {*chain.from_iterable(map(revoked_ids, told(actions, name)))} == {2, 3}


def crowded(count: int) -> Network:
    """Return a network of THREE and further agents, in which a1 has looked up a3."""
    crowd = range(300, 300 + count)
    network = Network(*THREE, *(row for n in crowd for row in (enrolled(f"a{n}"), _host(n))))
    network.acknowledge(network.ask("a1", "10.66.3.1/32"))
    return network


def test_a_move_does_not_wait_while_a_revocation_goes_to_all_agents() -> None:
    network = crowded(200)
    revoked(network, "a2")
    (push,) = told(network.change(mapped("a3", "10.66.3.1/32", version=2)), "a1")
    assert push.records[0].version == 2


def test_a_revocation_goes_to_a_large_fleet_at_a_fixed_rate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(notifier, "BROADCAST_RATE", Rate(per_s=100.0, burst=50))
    network = crowded(298)
    reached = {address for address, _ in notifies(revoked(network, "a2"))}
    counts = []
    for _ in range(3):
        reached |= {address for address, _ in notifies(network.tick(1.0))}
        counts.append(len(reached))
    assert counts == pytest.approx([150, 250, 300], abs=3)


def test_the_subscription_table_grows_with_the_fleet_and_is_reported_when_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(notifier, "MIN_SUBSCRIPTIONS", 4)
    monkeypatch.setattr(notifier, "MAX_SUBSCRIPTIONS_PER_AGENT", 40)
    monkeypatch.setattr(notifier, "SUBSCRIPTIONS_PER_PEER", 16)
    network = Network(*THREE)
    network.tick(1)

    def subscribe(name: str, count: int) -> None:
        for subject in range(100, 100 + count):
            network.service._notifier.subscribe(
                PeerNumber(subject), enrolled(name), UNRESTRICTED, network.now
            )

    def report(after_s: float = 1.0) -> list[int]:
        *_, note = (each for each in network.tick(after_s) if isinstance(each, ResponderNote))
        return [note.counters[f"subscriptions{name}"] for name in ("", ".refused", ".full")]

    subscribe("a1", 45)
    assert report() == [40, 5, 0], "one agent alone causes no problem"
    subscribe("a2", 10)
    assert report() == [3 * 16, 5 + 2, 1]
    assert report(notifier.FULL_MEMORY_S)[-1] == 0


def test_a_peer_that_changes_all_the_time_does_not_delay_its_revocation() -> None:
    network = settled()
    for number in range(2, 100):
        network.change(version(number))
    assert [revoked_ids(push) for push in told(revoked(network, "a2"), "a1")] == [[2]]


def test_a_plain_client_is_asked_to_look_a_revoked_peer_up_again() -> None:
    network = Network(*THREE, enrolled("a5"), mapped("a5", "10.66.5.0/24", plain=True))
    network.ask("a5", "10.66.2.1/32")
    sends = [send for send in sent(revoked(network, "a2")) if send.destination[0] == control("a5")]
    (smr,) = [decode(send.datagram) for send in sends]
    assert isinstance(smr, MapRequest)
    assert smr.source_eid == Eid(ipaddress.ip_network("10.66.2.1/32"))


def test_a_plain_client_looks_a_moved_peer_up_again_and_learns_nothing_of_its_tenant() -> None:
    network = Network(*THREE, enrolled("a5"), mapped("a5", "10.66.5.0/24", plain=True))
    network.ask("a5", "10.66.2.1/32")
    moved = enrolled("a2", tenant=TenantId(7)), mapped("a2", "10.66.2.9/32", tenant=TenantId(7))
    (send,) = sent(network.change(unmapped("10.66.2.1/32"), *moved))
    smr = decode(send.datagram)
    assert isinstance(smr, MapRequest)
    assert smr.source_eid == Eid(ipaddress.ip_network("10.66.2.1/32"))


@pytest.mark.parametrize("moved", ["a1", "a2"])
def test_a_subscription_does_not_reach_into_another_tenant(moved: str) -> None:
    network = Network(*THREE)
    network.acknowledge(network.ask("a1", "10.66.2.1/32"))
    lost = [unmapped(where) for where in ("10.66.1.1/32", "fd66::1/128", "10.66.2.1/32")]
    tenant = 7 if moved == "a2" else 0
    back = mapped("a2", "10.66.2.9/32", tenant=TenantId(tenant))
    assert not sent(
        network.change(*lost, enrolled(moved, tenant=TenantId(7)), back) + network.tick(5)
    )


def test_a_notification_about_a_deleted_peer_is_not_repeated() -> None:
    network = settled()
    assert notifies(network.change(version(2)))
    network.change(unmapped("10.66.2.1/32"), tombstone(enrolled("a2")))
    assert not sent(network.tick(5))


def test_a_suspended_peer_cannot_look_others_up() -> None:
    network = Network(*THREE)
    network.change(unmapped("10.66.2.1/32"), structs.replace(enrolled("a2"), suspended=True))
    assert not replies(network.ask("a2", "10.66.3.1/32"))


def test_all_agents_of_a_large_network_may_know_one_peer() -> None:
    network = Network(*THREE)
    agent = enrolled("a1")
    for number in range(100, 140_100):
        asking = structs.replace(agent, number=number)
        network.service._notifier.subscribe(PeerNumber(2), asking, UNRESTRICTED, network.now)
    assert network.service._notifier.gauges(network.now)["subscriptions"] == 140_000


def test_many_revocations_with_many_offline_agents_delay_no_contact() -> None:
    """An offline agent is owed one message, not one for each revocation."""
    live = range(1, 4)
    revoked_ones = range(100, 300)
    off = range(300, 800)
    rows = [
        row
        for n in (*live, *revoked_ones, *off)
        for row in (enrolled(f"a{n}"), mapped(f"a{n}", f"10.66.{n >> 8}.{n & 255}/32", rloc=RLOC))
    ]
    network = Network(*rows)
    actions: list[Action] = []
    for count, n in enumerate(revoked_ones, 1):
        where = f"10.66.{n >> 8}.{n & 255}/32"
        gone = enrolled(f"a{n}", revoked=True), unmapped(where), revocation(count, f"a{n}", where)
        sends = sent([*network.change(*gone), *network.tick(0.01)])
        actions += [send for send in sends if send.destination[0] == control("a3")]
    assert told(network.ask("a1", "10.66.0.2/32"), "a2")
    assert network.service.counters["notification.queue_full"] == 0
    learnt = {record.peer_id for push in told(actions, "a3") for record in push.records}
    assert len(learnt) == MAX_REVOCATION_RECORDS, "the next ones come with its acknowledgement"


def test_offline_agents_do_not_delay_a_revocation_for_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(outbox, "MAX_PENDING", 50)
    names = [f"a{number}" for number in range(10, 310)]
    network = settled(*(row for name in names for row in (enrolled(name), version(1, name))))
    there = {control(name) for name in names[::3]}
    actions = revoked(network, "a2")
    left = set(there)
    for _ in range(1000):
        answering = [message for message in sent(actions) if message.destination[0] in there]
        left -= {message.destination[0] for message in answering}
        network.acknowledge(list(answering))
        actions = network.tick(0.01)
    assert not left


def test_notifications_to_a_revoked_agent_stop() -> None:
    network = settled()
    assert told(network.change(version(2, "a1")), "a2")
    revoked(network, "a2")
    assert told(network.tick(60), "a2") == []


@pytest.mark.slow
def test_a_revocation_reaches_thousands_of_agents_in_small_batches() -> None:
    rows = [row for n in range(10, 2010) for row in (enrolled(f"a{n}"), _host(n))]
    network = Network(*THREE, *rows)
    actions = revoked(network, "a2")
    assert 0 < len(notifies(actions)) <= 256
    everybody = {address for address, _ in notifies(actions)}
    everybody |= {address for address, _ in notifies(network.tick(2.0))}
    assert len(everybody) == 2002


def _host(n: int) -> Row:
    return mapped(f"a{n}", f"10.66.{n >> 8 | 128}.{n & 255}/32", rloc="192.0.2.9")


def test_a_renamed_peer_keeps_its_subscribers_and_its_subscriptions() -> None:
    network = settled()
    network.acknowledge(network.change(structs.replace(enrolled("a2"), name="b2")))
    assert told(network.tick(10), "a1") == []
    (push,) = told(network.change(mapped("a2", "10.66.2.1/32", version=2)), "a1")
    assert (prefixes(push), push.records[0].version) == ({"10.66.2.1/32"}, 2)
    newer = mapped("a1", "10.66.1.1/32", version=2)
    assert len(told(network.change(newer), "a2")) == 1, "as an agent it continues too"


def test_the_overlay_of_a_tenant_decides_which_addresses_are_forwarded_natively() -> None:
    other = Tenant(TenantId(7), (prefix("172.16.0.0/12"),))
    network = Network(*THREE, enrolled("a7", "172.16.0.0/12", tenant=TenantId(7)), other)
    (inside,) = replies(network.ask("a7", "172.16.9.9/32", tenant=7))
    (outside,) = replies(network.ask("a7", "10.66.2.1/32", tenant=7))
    actions = [reply.records[0].action for reply in (inside, outside)]
    assert actions == [MapReplyAction.SEND_MAP_REQUEST, MapReplyAction.NATIVELY_FORWARD]


# ------------------------------------------------------------------------------------ copies


def test_a_revocation_in_a_snapshot_is_sent_to_agents_without_subscriptions() -> None:
    network = Network(*THREE)
    (push,) = told(network.copy(50, *THREE, revocation(1, "a2", "10.66.2.0/24")), "a1")
    assert revoked_ids(push) == [2]


def test_a_snapshot_notifies_the_subscribers_of_the_mappings_that_differ() -> None:
    network = settled()
    network.service.on_replica_detached()
    network.service.on_replica_attached(network.now)
    without = [row for row in THREE if row != THREE[5]]
    actions = network.copy(50, *without, mapped("a2", "10.66.2.1/32", version=7))
    (push,) = told(actions, "a1")
    assert push.records[0].version == 7
    actions = network.copy(
        60, *without, enrolled("a2", revoked=True), revocation(1, "a2", "10.66.2.0/24")
    )
    (push,) = told(actions, "a1")
    assert revoked_ids(push) == [2]
    assert {record.ttl_minutes for record in push.records} == {0}
