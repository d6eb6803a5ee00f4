"""A responder's answers to checks: stamps, subscriptions, announcements and limits.

``test_subscriptions.py`` has the rounds in detail, and ``test_renewals.py`` the registration.
"""

import dataclasses
from collections.abc import Iterable

import msgspec
import pytest
from msgspec.structs import replace

from support.builders import state_machine
from support.builders.policies import policy_rows, rule
from support.builders.proofs import certify, trust_of
from support.builders.tables import (
    SETTINGS,
    Network,
    control,
    enrolled,
    key,
    mapped,
    notifies,
    replies,
    revocation,
    sent,
    server,
    unmapped,
)
from support.fakes.responder import map_register
from support.sim.registering import OUTER, Registering, agent, with_proofs
from wgmap.identifiers import PeerId, PeerNumber, TenantId
from wgmap.limits.token_bucket import Rate
from wgmap.lisp.records import STAMP_BYTES
from wgmap.lisp.sync_token import SYNC_TOKEN_BYTES, UNKNOWN, SyncToken
from wgmap.protocol import checks
from wgmap.protocol.checks import NO_STAMP, PAGE_PEERS, Check, CheckAnswer
from wgmap.wg.keys import PublicKey
from wgmap_cluster.responder import notifier
from wgmap_cluster.responder.actions import Action
from wgmap_cluster.responder.subscriptions import MAX_ROUND_S, STOPPED_S
from wgmap_cluster.state.commands import Command, Expire, Revoke
from wgmap_cluster.state.rows import Peer, Proof, Row, SigningKey, tombstone

ACME = TenantId(7)
HOST = "10.66.2.1/32"
SUBNET = "10.66.40.0/24"
ROUND_S = 300.0
TOKEN = bytes(SYNC_TOKEN_BYTES)


def with_spec(peer: Peer, **fields: object) -> Peer:
    return replace(peer, spec=replace(peer.spec, **fields))


ROUTER = enrolled("a2", HOST, SUBNET)
ROWS = (
    enrolled("a1"),
    mapped("a1", "10.66.1.1/32"),
    ROUTER,
    mapped("a2", HOST),
    mapped("a2", SUBNET),
    enrolled("a3"),
    mapped("a3", "10.66.3.1/32"),
)
HOLE = enrolled("a5", "10.66.40.7/32")
SIGNED = with_spec(ROUTER, certificate=certify("a2", HOST))
PROOF = Proof(ROUTER.number, trust_of("a2", HOST).prove(key("a2")))
CLUSTER_KEY = SigningKey(1, key("cluster"), b"", key("private"))


def answer_in(actions: list[Action]) -> CheckAnswer:
    (answer,) = (each for each in sent(actions) if each.datagram.startswith(checks.MESSAGE))
    return checks.decode_answer(answer.datagram)


def stamp(network: Network, peer: str = "a2") -> bytes:
    """Return the stamp of a peer that a check of a1 gets."""
    (found,) = answer_in(network.check("a1", peer)).stamps
    return found


def subjects(network: Network, name: str = "a1") -> set[int]:
    """Return the peers to which an agent is subscribed."""
    table = network.service._notifier.subscriptions
    return set(table.subjects_of(enrolled(name).number) - {notifier.SERVER_SET})


def notified(actions: list[Action]) -> list[str]:
    return [to for to, _ in notifies(actions)]


def crowd(numbers: Iterable[int]) -> list[Row]:
    names = [f"a{number}" for number in numbers]
    return [
        row for name in names for row in (enrolled(name), mapped(name, f"10.66.{name[1:]}.1/32"))
    ]


# -------------------------------------------------------------------------------------- stamps


def test_a_check_gets_the_stamps_of_the_first_records_in_the_order_of_its_peers() -> None:
    network = Network(*ROWS)
    (router,) = replies(network.ask("a1", HOST))
    ((_, host),) = notifies(network.ask("a3", "10.66.1.1/32"))
    stamps = router.records[0].stamp, host.records[0].stamp
    assert list(map(len, stamps)) == [STAMP_BYTES, STAMP_BYTES]
    assert router.records[1].stamp == NO_STAMP
    answer = answer_in(network.check("a1", "a3", "a9", "a2"))
    assert answer.stamps == (stamps[1], NO_STAMP, stamps[0])


@pytest.mark.parametrize("has_policy", [False, True])
def test_stamps_are_equal_on_servers_with_other_relays_and_another_order_of_rows(
    has_policy: bool,
) -> None:
    subnets = [f"10.66.{third}.0/24" for third in range(40, 60)]  # too many records with the holes
    holes = [f"10.66.{third}.7/32" for third in range(40, 60)]
    rows = [*ROWS, enrolled("a5", *holes), *(mapped("a2", each) for each in subnets[1:])]
    rows[rows.index(ROUTER)] = enrolled("a2", HOST, *subnets)
    rows += [server("ms1"), server("ms2"), CLUSTER_KEY]
    policy = policy_rows(rule("all", "*", "* 10.66.0.0/16", "tcp/22")) if has_policy else []
    first, second = (
        Network(*order, *policy, settings=dataclasses.replace(SETTINGS, relay=PublicKey(relay)))
        for order, relay in ((rows, key("ms1")), (rows[::-1], key("ms2")))
    )
    assert replies(first.ask("a1", "10.66.3.1/32")) != replies(second.ask("a1", "10.66.3.1/32"))
    one, other = (answer_in(each.check("a1", "a2", "a3")) for each in (first, second))
    assert all((*one.stamps, one.servers))
    assert (one.stamps, one.servers) == (other.stamps, other.servers)


# By name: the rows at the start, and their change. No version changes, so only the content counts.
CHANGES: dict[str, tuple[list[Row], list[Row]]] = {
    "endpoint": ([], [mapped("a2", HOST, rloc="192.0.2.99")]),
    "key": ([], [replace(mapped("a2", HOST), data_key=key("new"))]),
    "version": ([], [mapped("a2", HOST, version=2)]),
    "TTL": ([], [mapped("a2", HOST, ttl_minutes=5)]),
    "withdrawn prefix": ([], [unmapped(SUBNET)]),
    "name": ([], [replace(ROUTER, name="b2")]),
    "exit role": ([], [with_spec(ROUTER, is_exit=True)]),
    "new hole": ([], [HOLE]),
    "closed hole": ([HOLE], [tombstone(HOLE)]),
    "first policy": ([], policy_rows(rule("r", "*", "* 10.66.0.0/16", "*"))),
    "grants": (
        policy_rows(rule("r", "*", "*", "tcp/22")),
        policy_rows(rule("r", "*", "*", "tcp/23")),
    ),
    "grants by a tag of the agent": (
        policy_rows(rule("r", "*", "*", "tcp/22") + rule("s", "web", "*", "tcp/80")),
        [with_spec(enrolled("a1"), tags=("web",))],
    ),
    "proof": ([SIGNED, PROOF], [Proof(ROUTER.number, trust_of("a2", HOST).prove(key("new")))]),
    "fence": (
        [SIGNED, PROOF],
        [with_spec(ROUTER, certificate=certify("a2", HOST, fence="customer"))],
    ),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_of_a_peers_records_gives_the_stamp_that_a_new_responder_computes(
    change: str,
) -> None:
    start, rows = CHANGES[change]
    network = Network(*ROWS, *start)
    before = stamp(network)
    network.change(*rows)
    restarted = Network(*ROWS, *start)
    restarted.change(*rows)
    assert before != stamp(network) == stamp(restarted) != NO_STAMP
    assert replies(network.ask("a1", HOST))[0].records[0].stamp == stamp(network)


def test_a_change_of_another_peer_leaves_a_stamp_unchanged() -> None:
    network = Network(*ROWS)
    before = stamp(network)
    network.change(mapped("a3", "10.66.3.1/32", version=2), enrolled("a6"), server("ms1"))
    network.service.consumer.answers.invalidate(ROUTER.number)
    assert stamp(network) == before


@pytest.mark.parametrize(
    "row",
    [
        server("ms2"),
        replace(server("ms1"), endpoints=server("ms9").endpoints),
        replace(server("ms1"), control_key=key("new")),
        replace(CLUSTER_KEY, number=2, public=key("next")),
    ],
    ids=["server", "endpoint", "control key", "cluster key"],
)
def test_the_stamp_of_the_server_list_changes_with_its_records(row: Row) -> None:
    network = Network(*ROWS, server("ms1"), CLUSTER_KEY)
    before = answer_in(network.check("a1")).servers
    ((to, push),) = notifies(network.change(row))
    assert to == control("a1"), "each check subscribes to the list"
    assert before != answer_in(network.check("a1")).servers == push.records[-1].stamp != NO_STAMP


# ------------------------------------------------------------------- what a check does not get


UNMAPPED = [unmapped(HOST), unmapped(SUBNET)]
HIDDEN: dict[str, list[Row]] = {
    "denied": policy_rows(rule("r", "web", "db", "*")),
    "revoked": [*UNMAPPED, replace(ROUTER, revoked=True), revocation(1, "a2", HOST)],
    "suspended": [*UNMAPPED, replace(ROUTER, suspended=True)],
    "returned under a new ID": [replace(ROUTER, id=PeerId(99))],
    "moved": [*UNMAPPED, replace(ROUTER, tenant=ACME), mapped("a2", HOST, tenant=ACME)],
    "unregistered": [*UNMAPPED],
    "deleted": [*UNMAPPED, tombstone(ROUTER)],
}


@pytest.mark.parametrize("case", HIDDEN)
def test_a_peer_whose_records_an_agent_cannot_have_gives_no_stamp_and_no_subscription(
    case: str,
) -> None:
    network = Network(*ROWS)
    assert answer_in(network.check("a3", "a2")).stamps != (NO_STAMP,)  # This fills the caches.
    network.change(*HIDDEN[case])
    assert answer_in(network.check("a1", "a2")) == answer_in(network.check("a1", "a9"))
    assert (stamp(network), subjects(network)) == (NO_STAMP, set())
    for _ in range(2):  # The notification of the change counts for the first round.
        network.now += ROUND_S
        network.check("a3", "a2")
    assert subjects(network, "a3") == set(), "a former subscription ends"


@pytest.mark.parametrize(
    "command", [Revoke("a2", state_machine.ORIGIN), Expire(1e6, (PeerNumber(2),))]
)
def test_a_peer_loses_its_stamp_with_the_log_entry_that_removes_it(command: Command) -> None:
    responder = Registering()
    responder.require(*(state_machine.enrol(f"a{n}", n, f"10.66.{n}.0/24") for n in (1, 2)))
    register = map_register(1, HOST, at=str(OUTER))
    responder.register(with_proofs(register, responder.prove(source=agent(2))), agent(2))
    peer_id = responder.driver.machine.state.peers[PeerNumber(2)].id
    check = checks.encode(Check(1, TOKEN, (peer_id,)))
    assert checks.decode_answer(responder.send(check)[0]).stamps != (NO_STAMP,)
    responder.require(command)
    assert checks.decode_answer(responder.send(check)[0]).stamps == (NO_STAMP,)


def test_an_agent_gets_no_stamp_of_another_tenants_peer_and_no_subscription_to_itself() -> None:
    network = Network(*ROWS, enrolled("a7", tenant=ACME), mapped("a7", HOST, tenant=ACME))
    for _ in range(2):  # The first round fills the caches.
        assert answer_in(network.check("a1", "a7", "a1")).stamps[0] == NO_STAMP
        assert answer_in(network.check("a7", "a1", "a7")).stamps[0] == NO_STAMP
    assert subjects(network, "a1") == subjects(network, "a7") == set()


def test_without_a_lease_a_check_gets_only_its_nonce_and_changes_no_subscription() -> None:
    network = Network(*ROWS, server("ms1"), CLUSTER_KEY)
    assert answer_in(network.check("a1", "a3")).is_authoritative
    network.lease(0.0)
    network.now += ROUND_S
    answer = answer_in(network.check("a1", "a2"))
    assert (answer, answer.is_authoritative, subjects(network)) == (CheckAnswer(1), False, {3})


@pytest.mark.parametrize(
    "sender",
    [enrolled("a1", revoked=True), replace(enrolled("a1"), suspended=True)],
    ids=["revoked", "suspended"],
)
def test_an_inactive_agent_loses_its_subscriptions_and_its_check_is_dropped(sender: Peer) -> None:
    network = Network(*ROWS)
    network.check("a1", "a2")
    network.change(sender)
    assert (network.check("a1", "a2"), subjects(network)) == ([], set())


def test_the_check_of_a_plain_lisp_client_is_dropped() -> None:
    network = Network(*ROWS, enrolled("a5", plain=True), mapped("a5", "10.66.5.1/32", plain=True))
    assert network.check("a5", "a2") == []
    assert network.service.counters["rejected.unexpected_type"] == 1


# ------------------------------------------------------------------------------- subscriptions


def test_an_agent_is_notified_of_exactly_the_peers_in_its_last_check() -> None:
    network = Network(*ROWS)
    assert notified(network.check("a1", "a2", "a3")) == [], "a check is no contact"
    network.now += ROUND_S
    network.check("a1", "a3")
    assert notified(network.change(mapped("a2", HOST, version=2))) == []
    assert notified(network.change(mapped("a3", "10.66.3.1/32", version=2))) == [control("a1")]
    assert notified(network.change(mapped("a1", "10.66.1.1/32", version=2))) == []


def test_a_subscription_by_a_check_brings_a_change_of_the_policy() -> None:
    network = Network(*ROWS, *policy_rows(rule("r", "*", "*", "tcp/22")))
    network.check("a1", "a2")
    unrelated = policy_rows(rule("r", "*", "*", "tcp/22") + rule("s", "web", "db", "*"))
    assert notifies(network.change(*unrelated) + network.tick(60)) == []
    changed = policy_rows(rule("r", "*", "*", "tcp/23"))
    ((to, push),) = notifies(network.change(*changed) + network.tick(0.01))
    assert (to, push.records[0].stamp) == (control("a1"), stamp(network))


def test_a_check_in_pages_keeps_the_peers_of_all_pages_even_if_the_last_is_repeated() -> None:
    numbers = range(100, 101 + PAGE_PEERS)
    *first_page, last = (f"a{number}" for number in numbers)
    network = Network(*ROWS, *crowd(numbers))
    network.check("a1", "a2")
    network.now += ROUND_S
    network.check("a1", *first_page, is_last_page=False)
    assert subjects(network) == {2, *numbers[:-1]}
    for _ in range(2):
        network.check("a1", last)
        assert subjects(network) == set(numbers)


def test_a_check_that_crosses_a_contact_ends_the_subscription_of_neither_end() -> None:
    network = Network(*ROWS)
    network.acknowledge(network.ask("a1", HOST))
    for expected in ([{2}, {1}], [set(), set()]):
        network.now += ROUND_S
        for name in ("a1", "a2"):
            network.check(name)
        assert [subjects(network, name) for name in ("a1", "a2")] == expected


def test_a_lisp_router_is_solicited_for_a_ttl_after_its_lookup_but_not_for_ever() -> None:
    network = Network(*ROWS, enrolled("a5", plain=True), mapped("a5", "10.66.5.1/32", plain=True))
    network.ask("a5", "10.66.3.1/32", nonce=1)
    is_solicited = []
    for quarter in range(1, 10):
        network.now += MAX_ROUND_S / 4
        network.ask("a5", "10.66.99.1/32", nonce=1)
        change = mapped("a3", "10.66.3.1/32", version=1 + quarter)
        is_solicited.append(bool(sent(network.change(change))))
    assert all(is_solicited[:4])
    assert not is_solicited[-1]


def test_a_stopped_agent_gets_no_change_but_is_named_after_a_revocation() -> None:
    network = Network(*ROWS)
    network.check("a1", "a2")
    network.now += STOPPED_S
    network.service.tick(network.now)
    assert notified(network.change(mapped("a2", HOST, version=2))) == []
    network.change(*HIDDEN["revoked"])
    unconfirmed = network.service._notifier.unconfirmed
    assert unconfirmed.of_host(PeerNumber(1))
    assert not unconfirmed.of_host(PeerNumber(3))
    network.lease(10.0)
    network.check("a1")
    assert not unconfirmed.of_host(PeerNumber(1)), "the token of its check confirms it"


# ------------------------------------------------------------------------------- announcements


def test_a_check_ends_the_announcement_of_a_restart_and_has_its_incarnation() -> None:
    network = Network(*ROWS)
    network.service.announce()
    announced = dict(notifies(network.tick(0.1)))
    xtr = announced[control("a1")].xtr
    assert xtr is not None
    actions = network.check("a1")
    assert answer_in(actions).incarnation == SyncToken.of(xtr).incarnation != UNKNOWN
    assert set(notified(actions + network.tick(60))) == {control("a2"), control("a3")}


def test_a_restart_is_not_announced_to_an_agent_that_has_checked() -> None:
    network = Network(*ROWS)
    network.service.announce()
    actions = network.check("a1") + network.tick(60)
    assert set(notified(actions)) == {control("a2"), control("a3")}


@pytest.mark.parametrize("was_sent", [False, True])
def test_a_check_with_an_old_token_does_not_stop_a_missed_revocation(was_sent: bool) -> None:
    network = Network(*ROWS, *([] if was_sent else HIDDEN["revoked"]))
    if was_sent:
        network.change(*HIDDEN["revoked"])
    network.send("a1", checks.encode(Check(1, SyncToken(UNKNOWN, 0).encode(), ())))
    repeated = dict(notifies(network.tick(0.06)))[control("a1")]
    assert [record.peer_id for record in repeated.records] == [2]
    network.check("a1")
    assert control("a1") not in notified(network.tick(60))


# -------------------------------------------------------------------------------------- limits


@pytest.mark.parametrize(("peer_count", "cost"), [(0, 1), (20, 6), (PAGE_PEERS, 11)])
def test_a_check_costs_its_sender_one_request_and_another_for_every_four_peers(
    peer_count: int, cost: int
) -> None:
    settings = dataclasses.replace(SETTINGS, requests=Rate(per_s=1.0, burst=66))
    network = Network(*ROWS, settings=settings)
    answered = sum(bool(network.check("a1", *peer_count * ["a2"])) for _ in range(100))
    assert answered == 66 / cost
    assert network.check("a3", "a2")


def test_checks_that_were_admitted_in_one_batch_are_not_served_beyond_the_budget() -> None:
    settings = dataclasses.replace(SETTINGS, requests=Rate(per_s=1.0, burst=50))
    network = Network(*ROWS, settings=settings)
    datagram = checks.encode(Check(1, TOKEN, PAGE_PEERS * (PeerId(2),)))
    source = control("a1"), 4342
    assert all(network.service.admit(datagram, source, network.now) for _ in range(25))
    answers = [list(network.service.serve(datagram, source, network.now)) for _ in range(25)]
    assert sum(map(bool, answers)) == 3


def test_an_agent_beyond_its_limit_gets_all_stamps_but_no_more_subscriptions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(notifier, "MAX_SUBSCRIPTIONS_PER_AGENT", 4)
    numbers = range(100, 110)
    network = Network(*ROWS, *crowd(numbers))
    network.check("a1")  # One subscription is to the servers.
    assert all(answer_in(network.check("a1", *(f"a{number}" for number in numbers))).stamps)
    assert len(subjects(network)) == 3
    assert network.service._notifier.gauges(network.now)["subscriptions.refused"] == 7


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc1",
        msgspec.msgpack.encode(CheckAnswer(1)),
        msgspec.msgpack.encode(Check(1, TOKEN, (PeerId(2),)))[:-1],
        msgspec.msgpack.encode(Check(1, TOKEN[1:], (PeerId(2),))),
        msgspec.msgpack.encode(Check(1, TOKEN, (PAGE_PEERS + 1) * (PeerId(2),))),
    ],
    ids=["empty", "no msgpack", "an answer", "cut", "short token", "too many peers"],
)
def test_a_malformed_check_is_counted_and_changes_no_subscription(body: bytes) -> None:
    network = Network(*ROWS)
    network.check("a1", "a3")
    assert network.send("a1", checks.MESSAGE + body) == []
    assert (network.service.counters["rejected.malformed"], subjects(network)) == (1, {3})
