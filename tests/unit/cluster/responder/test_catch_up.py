"""Agents catch up after a responder restart, and on revocations that they missed."""

import ipaddress

import pytest

from support.builders.tables import (
    Network,
    control,
    enrolled,
    key,
    mapped,
    notifies,
    prefix,
    request,
)
from wgmap.identifiers import PeerId, PeerNumber, TenantId
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import (
    Eid,
    MapNotify,
    MapNotifyAck,
    MapRegister,
    MapRequest,
    Record,
    RequestRecord,
)
from wgmap.lisp.sync_token import NOTHING_HELD, SYNC_TOKEN_BYTES, UNKNOWN, SyncToken, marked
from wgmap_cluster.admin.backup import REVOCATION_GAP
from wgmap_cluster.responder.actions import Action
from wgmap_cluster.responder.notifier import ANNOUNCE_BATCH
from wgmap_cluster.responder.outbox import MAX_REVOCATION_RECORDS
from wgmap_cluster.state.rows import Revocation, tombstone

OWN = Record(Eid(ipaddress.ip_network("10.66.1.1/32")))
ROWS = (
    enrolled("a1"),
    enrolled("a2"),
    enrolled("a4", tenant=TenantId(4)),
    mapped("a1", "10.66.1.1/32"),
    mapped("a2", "10.66.2.1/32"),
    mapped("a4", "10.66.4.1/32", tenant=TenantId(4)),
)


def gone(number: int, tenant: int = 0, *, held: bool = True) -> Revocation:
    where = (prefix(f"10.66.200.{number % 256}/32"),)
    data_key = key(f"x{number}") if held else b""
    return Revocation(
        number, PeerNumber(1000 + number), TenantId(tenant), where, data_key, peer_id=PeerId(number)
    )


def lookup(token: SyncToken, *, refresh: bool = False, tenant: int = 0) -> bytes:
    eid = Eid(ipaddress.ip_network("10.66.2.1/32"), TenantId(tenant))
    rloc = ipaddress.ip_address(control("a1"))
    records = (RequestRecord(eid),)
    return encode(MapRequest(7, (rloc,), records, smr_invoked=refresh, xtr=token.xtr()))


def register(token: SyncToken) -> bytes:
    return encode(MapRegister(3, (OWN,), xtr=token.xtr()))


def acknowledgement(notify: MapNotify, token: SyncToken) -> bytes:
    return encode(MapNotifyAck(notify.nonce, notify.records, xtr=token.xtr()))


def catch_up(actions: list[Action], name: str = "a1") -> list[MapNotify]:
    """Return the Map-Notifies with a sync token that are sent to an agent."""
    pushed = [notify for to, notify in notifies(actions) if to == control(name)]
    return [notify for notify in pushed if notify.xtr is not None]


def token_of(notify: MapNotify) -> SyncToken:
    assert notify.xtr is not None
    return SyncToken.of(notify.xtr)


def introduced(network: Network) -> SyncToken:
    """Bring a1 up to date, and return the sync token of an agent that missed nothing."""
    (notify,) = catch_up(network.send("a1", lookup(SyncToken(UNKNOWN, NOTHING_HELD))))
    token = token_of(notify)._replace(since=0)
    network.send("a1", acknowledgement(notify, token))
    return token


def revoked_ids(notify: MapNotify) -> set[int]:
    return {record.peer_id for record in notify.records}


def test_an_agent_with_an_empty_cache_gets_only_the_sync_token() -> None:
    network = Network(*ROWS, gone(1), gone(2))
    (notify,) = catch_up(network.send("a1", lookup(SyncToken(UNKNOWN, NOTHING_HELD))))
    token = token_of(notify)
    assert (notify.records, token.number, token.since) == ((), 2, 2)
    assert token.incarnation != UNKNOWN


def test_an_agent_with_a_current_sync_token_is_not_notified() -> None:
    network = Network(*ROWS, gone(1))
    token = introduced(network)
    assert catch_up(network.send("a1", lookup(token))) == []
    # The token is foreign, or has an earlier format.
    actions = network.send("a1", request("10.66.2.1/32"))
    assert (len(actions), catch_up(actions)) == (2, [])


@pytest.mark.parametrize("make", [lookup, register])
def test_any_message_with_a_stale_incarnation_is_answered_with_the_current_sync_token(
    make: object,
) -> None:
    assert callable(make)
    network = Network(*ROWS, gone(1))
    network.service.on_replica_attached(network.now)
    token = introduced(network)
    (notify,) = catch_up(network.send("a1", make(token._replace(incarnation=b"another one here"))))
    assert token_of(notify) == token._replace(since=1)


def test_only_an_unsigned_registration_is_read_as_having_a_sync_token() -> None:
    datagram = register(SyncToken(UNKNOWN, 0))
    assert len(catch_up(Network(*ROWS).send("a1", datagram))) == 1
    signed = datagram[:12] + bytes((0, 2, 0, 16)) + bytes(16) + datagram[16:]
    assert catch_up(Network(*ROWS).send("a1", signed)) == []


def test_a_revocation_that_arrived_out_of_order_is_sent_in_the_catch_up() -> None:
    """This happens when a peer is revoked while a responder receives a full copy of the tables."""
    network = Network(*ROWS, gone(3), gone(1), gone(2))
    token = introduced(network)
    assert token.number == 3
    (notify,) = catch_up(network.send("a1", lookup(token._replace(number=2))))
    assert revoked_ids(notify) == {3}


def test_an_agent_catches_up_only_on_the_revocations_of_its_own_tenant() -> None:
    network = Network(*ROWS, gone(1), gone(2, tenant=4), gone(3), gone(4, held=False))
    token = introduced(network)
    (notify,) = catch_up(network.send("a1", lookup(token._replace(number=1))))
    assert revoked_ids(notify) == {3, 4}, "also who has no key: it may have had one"
    assert (token_of(notify).since, token_of(notify).number) == (1, 4)
    (notify,) = catch_up(network.send("a4", lookup(token._replace(number=0), tenant=4)), "a4")
    assert revoked_ids(notify) == {2}


def test_many_revocations_are_sent_in_batches_each_after_an_acknowledgement() -> None:
    count = 3 * MAX_REVOCATION_RECORDS + 5
    network = Network(*ROWS, *map(gone, range(1, count + 1)))
    token = introduced(network)._replace(number=0)
    seen: set[int] = set()
    messages = catch_up(network.send("a1", lookup(token)))
    while messages:
        (notify,) = messages
        assert len(encode(notify)) < 4096
        assert token_of(notify).since == token.number
        assert not seen & revoked_ids(notify)
        seen |= revoked_ids(notify)
        token = token._replace(number=token_of(notify).number)
        messages = catch_up(network.send("a1", acknowledgement(notify, token)))
    assert len(seen) == count


def test_revocations_in_other_tenants_cause_no_message_to_an_agent() -> None:
    network = Network(*ROWS, *(gone(number, tenant=4) for number in range(1, 2001)))
    token = introduced(network)._replace(number=0)
    assert not catch_up(network.send("a1", lookup(token)))
    (notify,) = catch_up(network.change(gone(2001)))
    assert (token_of(notify).since, token_of(notify).number) == (0, 2001), "it leaves no gap"


def test_only_one_catch_up_notification_is_in_flight_and_it_is_retransmitted() -> None:
    network = Network(*ROWS, gone(1))
    token = introduced(network)._replace(number=0)
    assert len(catch_up(network.send("a1", lookup(token)))) == 1
    assert catch_up(network.send("a1", lookup(token))) == []
    assert len(catch_up(network.tick(0.2))) == 2
    network.tick(60)  # the retries are exhausted
    network.lease(1)
    assert len(catch_up(network.send("a1", lookup(token)))) == 1


def test_a_server_without_a_lease_sends_no_catch_up() -> None:
    network = Network(*ROWS, gone(1))
    token = introduced(network)._replace(number=0)
    network.now += 3600
    assert catch_up(network.send("a1", lookup(token))) == []


def test_an_agent_whose_revocation_number_is_ahead_of_the_server_is_set_back() -> None:
    network = Network(*ROWS, gone(1))
    token = introduced(network)
    (notify,) = catch_up(network.send("a1", lookup(token._replace(number=7))))
    assert (notify.records, token_of(notify).since, token_of(notify).number) == ((), 1, 1)


def test_a_revocation_carries_its_number_to_all_agents() -> None:
    network = Network(*ROWS, gone(1))
    (notify,) = catch_up(network.change(gone(2)))
    assert (token_of(notify).since, token_of(notify).number) == (1, 2)
    assert revoked_ids(notify) == {2}


def test_an_agent_catches_up_although_revocations_were_deleted() -> None:
    """The oldest revocations are evicted, and the newest are deleted with their tenant."""
    network = Network(*ROWS, gone(1), gone(2), gone(3, tenant=4))
    token = introduced(network)
    assert not catch_up(network.change(tombstone(gone(1)), tombstone(gone(3))))
    (notify,) = catch_up(network.send("a1", lookup(token._replace(number=0))))
    assert (revoked_ids(notify), token_of(notify).since, token_of(notify).number) == ({2}, 0, 2)
    network.send("a1", acknowledgement(notify, token._replace(number=2)))
    (notify,) = catch_up(network.change(gone(4)))
    assert (revoked_ids(notify), token_of(notify).since, token_of(notify).number) == ({4}, 2, 4)


def test_a_gap_in_revocation_numbers_is_bridged_by_one_message() -> None:
    """After a restore revocations continue 2^20 higher: one message, not a thousand, bridges it."""
    after = 3 + REVOCATION_GAP
    network = Network(*ROWS, gone(3))
    token = introduced(network)
    (notify,) = catch_up(network.change(gone(after)))
    assert (token_of(notify).since, token_of(notify).number) == (3, after)
    network.send("a1", acknowledgement(notify, token._replace(number=after)))
    # The same holds for an agent that was offline.
    (notify,) = catch_up(network.send("a1", lookup(token._replace(number=1))))
    assert (token_of(notify).since, token_of(notify).number) == (1, after)
    assert revoked_ids(notify) == {3, after}


def test_a_new_responder_announces_its_incarnation_to_all_agents_in_batches() -> None:
    names = [f"a{number}" for number in range(10, 110)]
    rows = [row for name in names for row in (enrolled(name), mapped(name, f"10.66.{name[1:]}.1"))]
    plain = enrolled("a5", plain=True), mapped("a5", "10.66.5.1/32", plain=True)
    network = Network(*rows, *plain, gone(1))
    network.service.announce()
    told: list[str] = []
    while messages := notifies(actions := network.tick(0.01)):
        assert len(messages) <= 2 * ANNOUNCE_BATCH
        assert {(notify.records, token_of(notify).number) for _, notify in messages} == {((), 1)}
        told += [address for address, _ in messages]
        network.acknowledge(actions)
    assert told == list(map(control, names))


def test_an_announcement_is_retransmitted_slowly_whatever_the_agent_sends() -> None:
    network = Network(*ROWS)
    burst = [network.send("a1", lookup(SyncToken(UNKNOWN, NOTHING_HELD))) for _ in range(5)]
    assert [len(catch_up(actions)) for actions in burst] == [1, 0, 0, 0, 0]
    repeated_at = [second for second in range(1, 200) if catch_up(network.tick(1.001))]
    assert repeated_at == [1, 3, 7, 15, 31, 63]


def test_missed_revocations_do_not_wait_for_an_announcement() -> None:
    network = Network(*ROWS, gone(1))
    network.service.announce()
    assert catch_up(network.tick(0.01))
    (notify,) = catch_up(network.send("a1", lookup(SyncToken(UNKNOWN, 0))))
    assert revoked_ids(notify) == {1}


def test_the_sync_token_is_the_end_of_every_message() -> None:
    token = SyncToken(bytes(range(16)), 9, 4)
    unmarked = SyncToken(UNKNOWN, 0)
    for datagram in (
        lookup(unmarked),
        register(unmarked),
        acknowledgement(MapNotify(9, (OWN,)), unmarked),
    ):
        changed = marked(datagram, token)
        message = decode(changed)
        assert isinstance(message, MapRequest | MapRegister | MapNotifyAck)
        assert message.xtr is not None
        assert SyncToken.of(message.xtr) == token == SyncToken.decode(changed[-SYNC_TOKEN_BYTES:])
