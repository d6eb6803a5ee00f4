"""The table of subscriptions: rounds, stopped agents and limits."""

from math import inf

import pytest

from sim.agent.test_hosted_idle import spy
from support.builders.tables import enrolled
from wgmap.identifiers import PeerNumber, TenantId
from wgmap_cluster.responder.shares import Quota
from wgmap_cluster.responder.subscriptions import (
    KEPT_S,
    MAX_ROUND_S,
    MIN_ROUND_S,
    STOPPED_S,
    Subscriptions,
)
from wgmap_cluster.state.rows import Peer

AGENT = enrolled("a1")
OTHER = enrolled("a2")


class Table(Subscriptions):
    """A table in which subjects are plain numbers, and all verdicts are equal."""

    def __init__(self, capacity: int = 1000, max_per_agent: float = inf) -> None:
        super().__init__(Quota(capacity, capacity // 4), max_per_agent)

    def look_up(self, now: float, *subjects: int, agent: Peer = AGENT) -> None:
        for subject in subjects:
            self.add(PeerNumber(subject), agent, 0, now)
        self.on_agent_message(agent.number, now)

    def check(self, now: float, *subjects: int, is_last: bool = True, agent: Peer = AGENT) -> None:
        listed = dict.fromkeys(map(PeerNumber, subjects), 0)
        self.on_check(agent, listed, now, is_last_page=is_last)
        self.on_agent_message(agent.number, now)

    def held(self, agent: Peer = AGENT) -> set[int]:
        """Return an agent's subjects, on which both indexes must agree."""
        subjects = {each for each in self.subjects() if agent.number in self.agents_of(each)}
        assert subjects == self.subjects_of(agent.number)
        return set(subjects)


# -------------------------------------------------------------------------------------- rounds


def test_a_check_subscribes_to_the_listed_peers_and_ends_the_agents_other_subscriptions() -> None:
    table = Table()
    table.check(0, 10, 11)
    table.check(0, 10, agent=OTHER)
    table.check(300, 11, 12)
    assert (table.held(), table.held(OTHER), len(table)) == ({11, 12}, {10}, 3)


def test_each_lookup_subscribes_until_the_end_of_the_next_round() -> None:
    table = Table()
    table.look_up(0, 10, 11)
    table.check(300)
    assert table.held() == {10, 11}
    table.look_up(400, 11)
    table.check(600)
    assert table.held() == {11}
    table.check(900)
    assert (table.held(), table.subjects(), len(table)) == (set(), [], 0)


def test_the_copies_of_a_check_that_crossed_a_lookup_do_not_end_its_subscription() -> None:
    table = Table()
    table.look_up(100, 10)
    for now in (100.1, 100.2, 100 + MIN_ROUND_S, 101 + MIN_ROUND_S):
        table.check(now)
        assert table.held() == {10}
    table.check(100 + 2 * MIN_ROUND_S)
    assert table.held() == set()


def test_a_repeated_last_page_that_differs_ends_no_subscription_of_earlier_pages() -> None:
    table = Table()
    table.check(0, 10, 11, 12)
    table.check(300, 10, is_last=False)
    table.check(300.1, 11, 12)
    table.check(301, 11)
    assert table.held() == {10, 11, 12}


def test_a_flood_of_checks_walks_an_agents_subscriptions_once_in_a_round(monkeypatch) -> None:
    table = Table()
    table.check(0, *range(1, 200))
    ends = spy(monkeypatch, table, "_end_round")
    for now in range(1, int(2 * MIN_ROUND_S)):
        table.check(now)
    assert ends.call_count == 1


def test_only_the_last_page_ends_subscriptions_and_keeps_those_of_all_pages() -> None:
    table = Table()
    table.check(0, 10, 11, 12, 13)
    table.check(300, 10, is_last=False)
    table.check(301, 11, 14, is_last=False)
    assert table.held() == {10, 11, 12, 13, 14}
    table.check(302, 12)
    assert table.held() == {10, 11, 12, 14}
    table.check(600, 11)
    assert table.held() == {11}, "the pages of the former check count no more"


@pytest.mark.parametrize("interval_s", [0.5, 60])
def test_a_repeated_last_page_keeps_the_subscriptions_of_the_earlier_pages(
    interval_s: float,
) -> None:
    table = Table()
    table.check(0, 10, is_last=False)
    for attempt in range(1, 4):  # The answers are lost.
        table.check(attempt * interval_s, 11)
        assert table.held() == {10, 11}
    table.check(1200, 12, is_last=False)
    table.check(1201, 11)
    assert table.held() == {11, 12}


def test_the_first_page_after_a_long_silence_still_counts_at_the_last_page() -> None:
    table = Table()
    table.check(0, 10)
    table.check(MAX_ROUND_S, 10, is_last=False)
    table.check(MAX_ROUND_S + 1, 11)
    assert table.held() == {10, 11}


def test_a_check_does_not_hide_that_an_agent_was_told_another_verdict() -> None:
    table = Table()
    subject = PeerNumber(10)
    assert not table.add(subject, AGENT, 1, 0)
    table.on_check(AGENT, {subject: 2}, 1, is_last_page=True)
    assert table.fingerprint(subject, AGENT.number) == 1
    assert [table.add(subject, AGENT, 2, now) for now in (2, 3)] == [True, False]


@pytest.mark.parametrize("asked_at", [1, MAX_ROUND_S - 1, MAX_ROUND_S, 5 * MAX_ROUND_S])
@pytest.mark.parametrize("is_talkative", [False, True])
def test_a_subscriber_without_checks_is_notified_for_a_ttl_after_its_lookup_but_not_for_ever(
    asked_at: float, is_talkative: bool
) -> None:
    table = Table()
    table.look_up(0, 11)
    table.look_up(asked_at, 10)
    is_notified = []
    for minute in range(1, 181):
        now = asked_at + 60 * minute
        if is_talkative:
            table.look_up(now)
        is_notified.append(AGENT.number in table.running_agents_of(PeerNumber(10), now))
    assert all(is_notified[:60])
    assert not is_notified[-1]


# ------------------------------------------------------------------------------ stopped agents


def test_a_stopped_agent_keeps_its_subscriptions_for_a_week() -> None:
    table = Table()
    table.check(0, 10, agent=OTHER)
    table.check(0, 10)
    end = STOPPED_S + KEPT_S
    table.check(end - 1, 10, agent=OTHER)
    table.sweep(end - 1, 100)
    assert table.running_agents_of(PeerNumber(10), end - 1) == [OTHER.number]
    assert table.held() == {10}
    table.sweep(end, 100)
    assert (table.held(), table.held(OTHER), len(table)) == (set(), {10}, 1)


def test_stopped_agents_are_forgotten_in_small_steps() -> None:
    table = Table()
    for number in range(1, 101):
        table.check(0, 200, 201, 202, agent=enrolled(f"a{number}"))
    table.sweep(STOPPED_S + KEPT_S, 8)
    assert len(table) == 3 * 98


# -------------------------------------------------------------------------------------- limits


def test_a_full_table_refuses_new_subscriptions_and_keeps_the_old_ones() -> None:
    table = Table(capacity=4)
    table.look_up(0, 10, 11, 12, 13)
    table.look_up(1, 10, agent=OTHER)
    table.check(2, 11, agent=OTHER)
    table.look_up(3, 10)
    assert (table.held(), table.held(OTHER)) == ({10, 11, 12, 13}, set())
    assert (table.refused, table.refused_agents, table.full_at) == (2, {OTHER.number}, 2)
    table.forget(AGENT.number)
    table.check(4, 11, agent=OTHER)
    assert table.held(OTHER) == {11}


def test_one_agent_cannot_fill_the_table() -> None:
    table = Table(capacity=10, max_per_agent=4)
    table.look_up(0, *range(100, 200))
    table.check(1, *range(200, 240), is_last=False)
    table.look_up(2, 10, agent=OTHER)
    assert (table.held(), table.held(OTHER)) == ({100, 101, 102, 103}, {10})
    assert table.full_at == -inf


def test_a_tenant_at_its_quota_does_not_make_the_table_count_as_full() -> None:
    table = Table(capacity=100)
    table.check(0, *range(100, 140), agent=enrolled("a3", tenant=TenantId(7)))
    assert (len(table), table.refused, table.full_at) == (25, 15, -inf)
