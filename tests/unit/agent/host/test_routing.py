"""The priorities and the order of the agent's policy rules."""

from ipaddress import ip_network
from unittest.mock import Mock

import pytest

from wgmap.net.routes import LOCAL_TABLE, MAIN_TABLE, Rule, RuleAction
from wgmap_agent.assignment.overlaps import peers_inside
from wgmap_agent.core.types import Interface, Kind, RouteEntry, StateChange
from wgmap_agent.host.kernel import order_changes
from wgmap_agent.host.routing import FIRST_PRIORITY, first_priority


def foreign(priority: int, table: int = 52, *, is_vrf: bool = False) -> Rule:
    return Rule(family=4, priority=priority, table=table, is_vrf=is_vrf, protocol=0)


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ([], FIRST_PRIORITY),
        ([foreign(5270)], FIRST_PRIORITY),
        ([Rule(family=4, priority=100, table=4342)], FIRST_PRIORITY),  # our own
        ([foreign(4342), foreign(4341)], 4337),
        ([foreign(4345)], 4341),  # A GOTO of ours would skip it.
        ([foreign(1), foreign(100)], 96),
        ([foreign(9), foreign(100, LOCAL_TABLE)], FIRST_PRIORITY),
        ([foreign(1000, 0, is_vrf=True), foreign(2000)], 1996),
    ],
)
def test_our_policy_rules_precede_all_others_except_the_local_table_and_vrfs(
    rules: list[Rule], expected: int
) -> None:
    standard = [foreign(0, LOCAL_TABLE), foreign(32766, MAIN_TABLE)]
    assert first_priority([*standard, *rules]) == expected


def test_new_policy_rules_are_added_before_the_old_ones_are_removed() -> None:
    def block(first: int) -> list[Rule]:
        actions = RuleAction.GOTO, RuleAction.LOOKUP, RuleAction.NOP
        return [Rule(family=4, priority=first + n, action=kind) for n, kind in enumerate(actions)]

    removals = [StateChange(Kind.RULE, rule, True, None) for rule in block(10)]
    additions = [StateChange(Kind.RULE, rule, None, True) for rule in block(20)]
    ordered = order_changes([*removals, *additions])
    assert [change.name.priority for change in ordered] == [22, 20, 21, 11, 10, 12]


def test_a_router_reports_the_peers_whose_addresses_lie_in_its_own_lan() -> None:
    peers = [Mock(eids=[each]) for each in ("10.66.2.1", "10.66.3.1", "10.66.2.0/24")]
    [note] = peers_inside(peers, [ip_network("10.66.2.0/24")])
    assert note.what.endswith("hides the peer at 10.66.2.1")


def test_old_routes_and_addresses_are_removed_after_the_new_ones_are_added() -> None:
    old, new = (ip_network(f"10.66.0.{number}") for number in (1, 2))
    route = RouteEntry(Interface.DATA, new.network_address)
    removals = [
        StateChange(Kind.ROUTE, ip_network("10.66.0.0/16"), route, None),
        StateChange(Kind.ADDRESS, (Interface.DATA, old), True, None),
    ]
    additions = [
        StateChange(Kind.ADDRESS, (Interface.DATA, new), None, True),
        StateChange(Kind.ROUTE, ip_network("10.64.0.0/14"), None, route),
    ]
    assert order_changes([*removals, *additions]) == [*additions, *removals]
