"""A responder's answers under a policy, and its notifications of a change."""

import gc
from itertools import permutations

import dns.message
import pytest
from msgspec.structs import replace

from support.builders.policies import policy_rows, rule
from support.builders.tables import (
    Network,
    control,
    enrolled,
    mapped,
    notifies,
    replies,
    revocation,
    sent,
    unmapped,
)
from wgmap.lisp.messages import Action as RecordAction
from wgmap.lisp.messages import Record
from wgmap_cluster.policy.access import Flow
from wgmap_cluster.responder.actions import Action
from wgmap_cluster.responder.outbox import MAX_IN_FLIGHT
from wgmap_cluster.state.rows import Peer, Row, tombstone

DATABASE = rule("database", "web", "db", "tcp/5432")


def peer(name: str, tags: str, *networks: str) -> Peer:
    row = enrolled(name, address(name), *networks)
    return replace(row, spec=replace(row.spec, tags=tuple(tags.split())))


def address(name: str) -> str:
    high, low = divmod(int(name[1:]), 256)
    return f"10.66.{high}.{low}/32"


def online(name: str, tags: str, *networks: str) -> list[Row]:
    mappings = (mapped(name, each, rloc="192.0.2.9") for each in (address(name), *networks))
    return [peer(name, tags, *networks), *mappings]


def start(policy: str, *rows: Row) -> Network:
    """Return a network with the web server a1 and the database a2."""
    return Network(*online("a1", "web"), *online("a2", "db"), *policy_rows(policy), *rows)


def pushed(actions: list[Action], name: str) -> list[Record]:
    to_agent = (notify for to, notify in notifies(actions) if to == control(name))
    return [record for notify in to_agent for record in notify.records]


def settle(network: Network, *changes: Row) -> list[Action]:
    """Apply changes, acknowledge every notification, and return them all."""
    actions = network.change(*changes)
    everything: list[Action] = []
    for _ in range(200):
        everything += actions
        actions = network.acknowledge(actions) + network.tick(0.005)
    return everything


def test_each_end_of_a_contact_gets_the_grants_of_the_other_end() -> None:
    actions = start(DATABASE).ask("a1", address("a2"))
    [reply] = replies(actions)
    assert [record.grants for record in reply.records] == ["tcp/5432,reply"]
    assert [record.grants for record in pushed(actions, "a2")] == ["tcp/5432"]


def test_a_scan_yields_the_same_bytes_whether_denied_peers_exist_or_not() -> None:
    def scan(network: Network) -> list[object]:
        heard: list[object] = []
        names = network.service.names
        targets = (*map(address, (f"a{n}" for n in range(3, 9))), "10.66.7.9/32", "fd66::3/128")
        for target in (*targets, "10.66.0.0/24", "10.66.7.0/24", "10.67.0.1/32", "0.0.0.0/0"):
            for is_refresh in (False, True):
                heard += sent(network.ask("a1", target, refresh=is_refresh) + network.tick(1))
        for name, kind in (
            ("a3.wgmap", "A"),
            ("a5.wgmap", "MX"),
            ("3.0.66.10.in-addr.arpa", "PTR"),
        ):
            query = dns.message.make_query(name, kind, id=1).to_wire()
            heard.append(names.answer(query, control("a1"), network.now).response)
        return heard

    denied = (
        *online("a3", "guest", "fd66::3/128"),
        *online("a4", "", "10.66.7.0/24"),
        peer("a5", "guest"),  # offline
    )
    alone = scan(start(DATABASE))
    assert scan(start(DATABASE, *denied)) == alone
    assert scan(start(rule("all", "*", "*", "*"), *denied)) != alone


def test_an_agent_with_a_negative_answer_is_not_notified_of_a_denied_peer_later() -> None:
    network = start(DATABASE, peer("a3", "guest"), peer("a4", "db"))
    for name in ("a3", "a4"):
        network.ask("a1", address(name))
    actions = settle(network, mapped("a3", address("a3")), mapped("a4", address("a4")))
    assert {record.peer_id for record in pushed(actions, "a1")} == {4}

    gone = replace(peer("a3", "guest"), revoked=True), unmapped(address("a3"))
    [record] = pushed(settle(network, *gone, revocation(1, "a3", address("a3"))), "a1")
    assert (str(record.eid.prefix), record.locators) == ("0.0.0.0/32", ())


def test_networks_that_no_rule_touches_stay_hidden() -> None:
    policy = rule("office", "web", "router 10.66.7.128/25", "tcp/22")
    network = start(policy, *online("a3", "router", "10.66.7.0/24", "10.66.8.0/24"))
    [reply] = replies(network.ask("a1", "10.66.7.200/32"))
    assert {str(record.eid.prefix) for record in reply.records} == {address("a3"), "10.66.7.0/24"}
    [refreshed] = replies(network.ask("a1", "10.66.7.0/24"))
    assert refreshed.records == reply.records
    [denied] = replies(network.ask("a1", "10.66.8.1/32"))
    assert [record.action for record in denied.records] == [RecordAction.POLICY_DENIED]


def test_a_host_inside_another_peers_network_has_only_its_own_grants() -> None:
    policy = rule("lan", "router 10.66.0.0/24", "db", "*") + rule("ping", "guest", "db", "icmp")
    network = start(policy, *online("a300", "router", "10.66.0.0/24"), *online("a9", "guest"))
    assert [each.grants for each in pushed(network.ask("a9", address("a2")), "a2")] == ["icmp"]
    of_router = pushed(network.ask("a300", address("a2")), "a2")
    assert "*" in {record.grants for record in of_router}
    assert not any(str(each.eid.prefix[0]) == "10.66.0.9" for each in of_router)
    assert all(each.eid.prefix.prefixlen > 24 for each in of_router)


def test_a_change_reaches_only_the_agents_whose_verdict_differs() -> None:
    others = rule("ping", "guest", "db", "icmp")
    network = start(DATABASE + others, *online("a3", "guest"))
    for name in ("a1", "a3"):
        network.acknowledge(network.ask(name, address("a2")))
    actions = settle(network, *policy_rows(rule("database", "web", "db", "tcp/80") + others))
    assert [(each.peer_id, each.grants) for each in pushed(actions, "a2")] == [(1, "tcp/80")]
    assert [(each.peer_id, each.grants) for each in pushed(actions, "a1")] == [(2, "tcp/80,reply")]
    assert pushed(actions, "a3") == []


def test_a_change_of_tags_denies_both_ends() -> None:
    network = start(DATABASE)
    network.acknowledge(network.ask("a1", address("a2")))
    actions = settle(network, peer("a1", "guest"))
    for name, other in (("a1", 2), ("a2", 1)):
        [record] = pushed(actions, name)
        assert (record.peer_id, record.action) == (other, RecordAction.POLICY_DENIED)
    moved = settle(network, mapped("a2", address("a2"), version=2, rloc="192.0.2.77"))
    assert not any(record.locators for record in pushed(moved, "a1"))


def test_removing_the_policy_lifts_all_restrictions() -> None:
    network = start(DATABASE)
    network.acknowledge(network.ask("a1", address("a2")))
    actions = settle(network, *map(tombstone, reversed(policy_rows(DATABASE))))
    assert [(each.peer_id, each.grants) for each in pushed(actions, "a2")] == [(1, None)]


@pytest.mark.slow
def test_an_agent_with_many_peers_is_notified_of_every_denial() -> None:
    clients = [f"a{number}" for number in range(10, 10 + 8 * MAX_IN_FLIGHT)]
    network = start(DATABASE, *(row for name in clients for row in online(name, "web")))
    for name in clients:
        network.acknowledge(network.ask(name, address("a2")))
        network.tick(0.1)
    denied = {record.peer_id for record in pushed(settle(network, *policy_rows("")), "a2")}
    assert denied == {int(name[1:]) for name in clients}


def test_a_peers_own_changes_cannot_suppress_the_notification_of_reduced_grants() -> None:
    """Its new mapping renews the subscription of an agent that had got a negative answer."""
    spare = "10.66.7.1/32"
    wide = rule("database", "web", "db", "tcp/22", "tcp/5432")
    network = start(wide, peer("a1", "web", spare))
    network.acknowledge(network.ask("a1", address("a2")))
    network.ask("a2", spare)
    network.service.budget.fan_out.charge(1, network.now, 34_000)  # by its earlier changes
    actions = settle(network, *policy_rows(DATABASE), mapped("a1", spare))
    assert {each.grants for each in pushed(actions, "a2")} == {"tcp/5432"}


@pytest.mark.slow
def test_large_verdicts_of_a_tenant_do_not_stay_in_memory() -> None:
    """Every peer has a tag of its own, so no two pairs share a verdict."""
    names = [f"a{number}" for number in range(1, 41)]
    ports = (f"tcp/{port}" for port in range(1, 129))
    policy = rule("all", "*", "*", *ports) + "".join(rule(n, n, "x", "icmp") for n in names)
    rows = (replace(row, tenant=7) for name in names for row in online(name, name))
    network = Network(*rows, *policy_rows(policy, 7))

    def count_verdicts() -> int:
        # Verdicts are not tracked by the collector, but their lists of flows are.
        tuples = (each for each in gc.get_objects() if type(each) is tuple and len(each) == 128)
        return sum(isinstance(each[0], Flow) for each in tuples) // 2

    before = count_verdicts()
    for name, other in permutations(names, 2):
        assert replies(network.ask(name, address(other), tenant=7, nonce=1))[0].records[0].grants
    assert 0 < count_verdicts() - before < len(names) ** 2 / 4
