"""The load of the map servers while one of them dies and returns, and the sizing's counts of it."""

import pytest

from bench import messages, unit_costs
from support.sim.agents import fleet_load
from support.sim.agents.fleet_load import AFTER_DEATH_S, ALL, SERVERS, WARM_UP_S, BusyLab, Event

HOSTS = 11  # All are each other's lasting peers, so no contact causes a lookup.
ROUND_S = 300  # of checks, at most


def messages_by_server(events: list[Event], kind: str) -> list[int]:
    by_server = ((each for each in events if each.server == server) for server in range(SERVERS))
    return [fleet_load.count(own)[kind] for own in by_server]


@pytest.mark.slow
def test_a_servers_death_and_return_cause_no_lookup_and_few_checks() -> None:
    lab = BusyLab(HOSTS)
    lab.record(WARM_UP_S)
    assert min(messages_by_server(lab.record(ROUND_S), "check")) >= HOSTS

    lab.servers[0].die()
    after_death = lab.record(AFTER_DEATH_S)
    assert messages_by_server(after_death, "lookup") == [0, 0, 0]
    assert max(messages_by_server(after_death, "check")) <= 2 * HOSTS, "the usual turns"

    lab.return_first_server()
    after_return = lab.record(ROUND_S)
    assert messages_by_server(after_return, "lookup") == [0, 0, 0]
    assert HOSTS <= messages_by_server(after_return, "check")[0] <= 3 * HOSTS


@pytest.mark.drill
def test_an_agent_sends_no_more_than_the_targets_allow_and_about_what_the_sizing_counts() -> None:
    load = fleet_load.measure()
    for target in messages.BENCHMARK.targets:
        case, _, period = target.case.partition("/")
        if case == unit_costs.NO_POLICY:
            assert load[period][ALL] <= target.always_met_up_to, period
    counted = unit_costs.counts(unit_costs.NO_POLICY, unit_costs.HOUR)
    for kind in (ALL, "handshake", "keepalive", "quiet probe"):
        assert load[unit_costs.HOUR][kind] == pytest.approx(counted[kind], rel=0.15), kind
