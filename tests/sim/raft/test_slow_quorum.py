"""Timeouts follow slow disks and long round trips, but only those that a quorum needs."""

import pytest

from support.lanes import slow
from support.sim.raft.world import SETTINGS, Server, World
from wgmap_cluster.log.interface import Outcome

SEEDS = [2, *slow(4)]  # With even seeds the network duplicates no frames.


def leaders(world: World) -> list[Server]:
    return [server for server in world.up() if server.node is not None and server.node.is_leader]


def wait(world: World, seconds: float) -> None:
    end = world.time + seconds
    while world.time < end:
        world.step(calm=True)


def start(seed: int) -> World:
    """Return a cluster with fast disks that has a leader."""
    world = World(seed)
    world.until(lambda: bool(leaders(world)), 5, "a leader")
    wait(world, 1.5)
    return world


def commit(world: World, server: Server) -> Outcome:
    """Propose a command on a server, and return its outcome."""
    world.until(lambda: server in world.active(), 60, "the end of an fsync")
    outcomes = world.propose(server)
    world.until(lambda: bool(outcomes), 60, "an outcome")
    return outcomes[0].outcome


def set_disks(world: World, sync_s: float) -> None:
    for server in world.servers.values():
        server.disk.sync_s = sync_s


def time_failover(world: World) -> float:
    """Silence the leader, and return the time until another server leads."""
    (leader,) = leaders(world)
    began = world.time
    leader.paused_until = float("inf")
    world.until(lambda: len(leaders(world)) == 2, 30, "a new leader")
    return world.time - began


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("sync_s", [0.6, *slow(0.3, 1.2)])
def test_slow_disks_keep_their_leader_and_commit_everything(seed: int, sync_s: float) -> None:
    world = start(seed)
    set_disks(world, sync_s)
    commit(world, world.servers["ms1"])  # The first fsync may come as a surprise.
    wait(world, 10 * sync_s)
    terms = set(world.checks.leaders)
    for server in 3 * world.up():
        world.read(server)
        assert commit(world, server) is Outcome.APPLIED
    assert set(world.checks.leaders) == terms
    assert "reads refused" not in world.checks.counts
    assert all(node.timeouts.typical_fsync_s == pytest.approx(sync_s) for node in world.nodes())


@pytest.mark.parametrize("seed", SEEDS)
def test_slow_disks_elect_a_new_leader(seed: int) -> None:
    world = start(seed)
    set_disks(world, 0.6)
    commit(world, world.servers["ms1"])
    wait(world, 10)
    time_failover(world)
    wait(world, 2)
    survivor = min(world.up(), key=lambda server: server.paused_until)
    assert commit(world, survivor) is Outcome.APPLIED


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_adaptive_election_timeouts_are_capped_and_shrink_again(seed: int) -> None:
    world = start(seed)
    set_disks(world, 5.0)
    commit(world, world.servers["ms1"])
    wait(world, 6)
    assert max(node.timeouts.election_min_s for node in world.nodes()) == SETTINGS.election_limit_s
    set_disks(world, 0.0)
    wait(world, 25)
    for server in world.up():
        assert commit(world, server) is Outcome.APPLIED
    wait(world, 2)
    assert {node.timeouts.extension_s for node in world.nodes()} == {0.0}
    assert time_failover(world) < 2 * SETTINGS.election_max_s


@pytest.mark.parametrize("seed", SEEDS)
def test_one_slow_disk_does_not_delay_the_replacement_of_its_server(seed: int) -> None:
    world = start(seed)
    (leader,) = leaders(world)
    leader.disk.sync_s = 0.19  # It stays the leader, and reports its disk to the others.
    for _ in range(3):
        assert commit(world, leader) is Outcome.APPLIED
    assert {node.timeouts.election_min_s for node in world.nodes()} == {SETTINGS.election_min_s}
    assert time_failover(world) < 2 * SETTINGS.election_max_s


@pytest.mark.parametrize("seed", SEEDS)
def test_distant_servers_elect_a_leader_and_commit(seed: int) -> None:
    world = World(seed)
    world.network.one_way_s = 0.5
    wait(world, 20)
    assert [commit(world, server) for server in world.up()] == 3 * [Outcome.APPLIED]


@pytest.mark.parametrize("seed", [1, *slow(2, 3)])
def test_adaptive_timeouts_keep_the_raft_invariants_under_faults(seed: int) -> None:
    """The world checks Raft's invariants after every step."""
    world = start(seed)
    for server in world.up():
        server.disk.sync_s = world.rng.uniform(0.11, 0.3)
    for _ in range(1500):
        world.step()
    assert max(server.max_extension_s for server in world.servers.values()) > 0
    world.heal()
    world.require_recovery()


@pytest.mark.parametrize("seed", SEEDS)
def test_a_leader_with_the_only_slow_disk_resigns(seed: int) -> None:
    """It is never silent for an election timeout, yet reads would take longer than a lease."""
    world = start(seed)
    (slow_server,) = leaders(world)
    slow_server.disk.sync_s = 0.3
    for _ in range(3):
        commit(world, slow_server)
    wait(world, 2)
    (successor,) = leaders(world)
    assert successor is not slow_server
    assert commit(world, successor) is Outcome.APPLIED
