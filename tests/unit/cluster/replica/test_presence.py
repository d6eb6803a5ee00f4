"""The leader's detection of online and offline peers, and the log entries that it causes."""

from collections.abc import Iterable

import pytest

from support.builders.state_machine import ORIGIN, Driver, enrol, register
from wgmap.identifiers import PeerNumber, TenantId
from wgmap_cluster.replica import presence
from wgmap_cluster.replica.hearing import Hearing
from wgmap_cluster.replica.presence import MAX_CHANGES, PresenceJudge
from wgmap_cluster.state.commands import MAX_COMMAND_BYTES, Done, Revoke, SetPresence, encode
from wgmap_cluster.state.peer_set import PeerSet
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Peer, Presence

OFFLINE_AFTER_S = 120


class Leader:
    """A leader that tracks the presence of hosts 1 and 2, which are online at the time 1001."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.state = self.driver.machine.state
        for number in (1, 2):
            self.driver.done(enrol(f"a{number}", number, f"10.66.{number}.0/24"))
            self.driver.done(register(number, 1, f"10.66.{number}.0/24", data=100 + number))
        self.now = 1000
        self.judge = PresenceJudge(self.now, OFFLINE_AFTER_S)
        self.run(1, [1, 2])

    def run(self, seconds: int, *heard_by_servers: Iterable[int]) -> list[tuple[Presence, ...]]:
        """Tick every second, and return the rows of each entry."""
        hearings = [Hearing(tuple(PeerSet(each).gaps()), True) for each in heard_by_servers]
        entries = []
        for _ in range(seconds):
            self.now += 1
            for command in self.judge.tick(self.now, self.now, self.state, hearings):
                self.driver.done(command)
                entries.append(command.rows)
        return entries


def test_a_host_that_no_server_has_seen_for_the_timeout_is_marked_offline_once() -> None:
    leader = Leader()
    assert leader.run(299, [1], [2]) == []
    assert leader.run(OFFLINE_AFTER_S - 1, [1], []) == []
    assert leader.run(1, [1], []) == [(Presence(PeerNumber(2), False, 1300),)]
    assert leader.run(300, [1], []) == []
    assert leader.driver.apply(SetPresence((Presence(PeerNumber(2), False, 999),))) == Done(0)


def test_a_new_leader_waits_before_marking_hosts_offline_and_repeats_no_change() -> None:
    leader = Leader()
    leader.judge = PresenceJudge(leader.now, OFFLINE_AFTER_S)
    assert leader.run(60, [1]) == []
    leader.run(1, [1, 2])
    assert leader.run(OFFLINE_AFTER_S - 1, [1]) == []
    for entries in (1, 0):
        leader.judge = PresenceJudge(leader.now, OFFLINE_AFTER_S)
        assert len(leader.run(90, [1])) == entries


def test_no_host_is_marked_offline_while_the_servers_see_no_host_at_all() -> None:
    leader = Leader()
    assert leader.run(1000, []) == []
    assert leader.judge.is_deaf(leader.now)
    assert leader.run(60, [1]) == [], "the others get time to return"
    assert leader.run(30, [1]) == [(Presence(PeerNumber(2), False, 1001),)]


@pytest.mark.parametrize(("silent_s", "entries"), [(100, 0), (OFFLINE_AFTER_S, 10)])
def test_a_host_that_flaps_costs_an_entry_a_minute_at_most(silent_s: int, entries: int) -> None:
    leader = Leader()
    cycles = (leader.run(silent_s, [1]) + leader.run(1, [1, 2]) for _ in range(5))
    assert sum(map(len, cycles)) == entries


@pytest.mark.slow
def test_a_large_tenant_going_offline_takes_few_log_entries_and_delays_no_other_tenant() -> None:
    leader = Leader()
    fleet = range(3, 100_003)
    spec = PeerSpec()
    for number in fleet:
        tenant = int(number == fleet[-1])
        leader.state.put(Peer(PeerNumber(number), f"a{number}", b"", b"", TenantId(tenant), spec))
        leader.state.put(Presence(PeerNumber(number), True, 0))
    entries = leader.run(160, [1, 2])  # This leader waits for 80 s.
    assert sorted(row.peer for rows in entries for row in rows) == list(fleet)
    assert len(entries) <= 70
    assert any(row.peer == fleet[-1] for rows in entries[:12] for row in rows)


def test_a_revoked_peer_is_neither_online_nor_offline() -> None:
    leader = Leader()
    leader.driver.done(Revoke("a2", ORIGIN))
    assert leader.run(5, [1, 2, 99]) == []
    assert list(leader.state.presence) == [1]


def test_a_lost_command_is_repeated_with_the_same_last_seen_time() -> None:
    leader = Leader()
    assert leader.run(OFFLINE_AFTER_S - 1, [1]) == []
    [lost] = leader.judge.tick(leader.now + 1, leader.now + 1, leader.state, [])
    leader.now += 1
    assert leader.run(9, [1]) == [lost.rows] == [(Presence(PeerNumber(2), False, 1001),)]


def test_a_queued_host_that_is_heard_again_stays_online(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = Leader()
    monkeypatch.setattr(presence, "MAX_CHANGES", 1)
    leader.driver.done(enrol("a3", 3, "10.66.3.0/24"))
    entries = leader.run(OFFLINE_AFTER_S, [3]) + leader.run(5, [2, 3])
    assert [(row.peer, row.online) for [row] in entries] == [(3, True), (1, False)]


@pytest.mark.parametrize(("hosts", "commands"), [(360, 1), (361, 2), (1080, 3)])
def test_a_tick_has_enough_commands_for_the_fleet_to_come_online_in_three_minutes(
    monkeypatch: pytest.MonkeyPatch, hosts: int, commands: int
) -> None:
    monkeypatch.setattr(presence, "MAX_CHANGES", 2)
    leader = Leader()
    for number in map(PeerNumber, range(3, hosts + 1)):
        leader.state.put(Peer(number, f"a{number}", b"", b"", TenantId(0), PeerSpec()))
    assert list(map(len, leader.run(1, range(1, hosts + 1)))) == commands * [2]


def test_the_largest_presence_command_fits_its_size_limit() -> None:
    command = SetPresence((Presence(PeerNumber(1 << 62), True, 1 << 31),) * MAX_CHANGES)
    assert len(encode(command)) < MAX_COMMAND_BYTES
