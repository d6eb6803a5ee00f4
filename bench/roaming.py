"""The pause in a flow of 100 packets per second when hosts change their addresses.

A pause is the longest time without an arriving packet. The underlay has a one-way delay of 20 ms,
except in the case "handover", which has none, like the paper's experiment.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from typing import NamedTuple

from bench.runner import Benchmark, Run
from bench.samples import LOST, Sample, Target
from wgmap_chaos.faults import nats, servers
from wgmap_chaos.lab.by_hand import TunnelByHand
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.lab import Lab, forget
from wgmap_chaos.lab.topology import Nat
from wgmap_chaos.workloads import nat_paths
from wgmap_chaos.workloads.flow import FLOW_PORT, Flow, OneWayFlow

DELAY_MS = 20
SENDER = "a1"
RECEIVER = "a2"
BEFORE_S = 0.4  # of the flow, before a move
LINGER_S = 0.2
QUIET_S = 1.5  # Until then, the lookups that follow a tunnel's setup would reopen a NAT.


class Scenario(NamedTuple):
    """A roaming event, applied for the duration of a block, given the lab and the leader's name."""

    name: str
    move: Callable[[Lab, str], AbstractAsyncContextManager[None]]
    is_one_way: bool = False  # the receiver sends nothing
    max_round_trips: float = 7.5  # the target for the median pause


@asynccontextmanager
async def hosts_move(lab: Lab, _leader: str, *, names: tuple[str, ...]) -> AsyncIterator[None]:
    """Change the underlay addresses of these hosts at the same moment."""
    await asyncio.gather(*(lab.movers[name].move() for name in names))
    yield


both_move = partial(hosts_move, names=(SENDER, RECEIVER))


@asynccontextmanager
async def both_move_without_follower(lab: Lab, leader: str) -> AsyncIterator[None]:
    """Kill a follower, and move both hosts half a second later."""
    follower = next(name for name in lab.server_names if name != leader)
    async with servers.killed(lab, [follower]):
        await asyncio.sleep(0.5)
        async with both_move(lab, leader):
            yield


@asynccontextmanager
async def both_move_as_leader_dies(lab: Lab, leader: str) -> AsyncIterator[None]:
    """Kill the leader, and move both hosts at once."""
    async with servers.killed(lab, [leader]), both_move(lab, leader):
        yield


@asynccontextmanager
async def sender_moves_and_returns(lab: Lab, _leader: str) -> AsyncIterator[None]:
    """Move the sender, and move it back half a second later."""
    await lab.movers[SENDER].move()
    await asyncio.sleep(0.5)
    await lab.movers[SENDER].back()
    yield


SCENARIOS = (
    Scenario("one side moves while it sends", partial(hosts_move, names=(SENDER,))),
    Scenario(
        "one side moves, only the other sends",
        partial(hosts_move, names=(RECEIVER,)),
        is_one_way=True,
    ),
    Scenario("both move at once", both_move),
    Scenario("both move, a server is dead", both_move_without_follower),
    Scenario("both move while the leader is killed", both_move_as_leader_dies, max_round_trips=50),
    Scenario("one side moves and back within a second", sender_moves_and_returns),
)


def measure_moves(run: Run, scenarios: Sequence[Scenario], delay_ms: float) -> Iterator[Sample]:
    """Move hosts under two flows: one through wgmap, one through WireGuard configured by hand."""
    with run.lab(agents=2, delay_ms=delay_ms) as lab:
        by_hand = TunnelByHand(lab)
        for scenario in scenarios:
            for _ in range(run.size(10, short=1)):
                leader = lab.wait_until_healthy()
                run.prioritize(lab, by_hand.pids)
                by_hand.reset()
                window_s = run.size(3.0, short=1.0)
                pauses = asyncio.run(time_move(lab, by_hand, scenario, leader, window_s))
                for system, pause_s in pauses.items():
                    yield Sample(f"{scenario.name}/{system}", "pause", pause_s, "s")


async def time_move(
    lab: Lab, by_hand: TunnelByHand, scenario: Scenario, leader: str, window_s: float
) -> dict[str, float]:
    """Return each flow's pause in seconds, after one round trip as their baseline.

    The flows continue for ``window_s`` after the move, so that is about the longest pause seen.
    """
    sender, receiver = lab.file.agents
    for address in (by_hand.address(receiver), receiver.eids[0]):
        await asyncio.to_thread(lab.ping, sender, receiver, address)
    await nat_paths.wait_for_path(sender, receiver, "direct")
    round_trip_ms = await asyncio.to_thread(lab.ping, sender, receiver)
    flow_class = OneWayFlow if scenario.is_one_way else Flow
    new_flow = partial(flow_class, sender.netns, receiver.netns, linger_s=LINGER_S)
    flows = {
        "wgmap": new_flow(receiver.eids[0]),
        "by hand": new_flow(by_hand.address(receiver), port=FLOW_PORT + 1),
    }
    # The flows end before a killed server is started again, which would compete for CPUs.
    async with AsyncExitStack() as move, flows["wgmap"], flows["by hand"]:
        await asyncio.sleep(BEFORE_S)
        await move.enter_async_context(scenario.move(lab, leader))
        await asyncio.sleep(window_s)
    pauses = {"round trip": LOST if round_trip_ms is None else round_trip_ms / 1e3}
    for system, flow in flows.items():
        record = flow.record
        pauses[system] = (
            record.longest_way_out_gap_s if scenario.is_one_way else record.longest_gap_s
        )
    return pauses


def measure_nats(run: Run) -> Iterator[Sample]:
    """Change the public address of a host behind a home router, which answers a peer's flow."""
    peer_kinds: list[Nat | None] = [None, Nat.KEEP, Nat.SYMMETRIC, Nat.FIREWALL]
    peer_kinds = run.size(peer_kinds, short=[Nat.KEEP])
    with run.lab(agents=[Nat.KEEP, Nat.SYMMETRIC, *peer_kinds], delay_ms=DELAY_MS) as lab:
        host, phone, *peers = lab.file.agents
        for peer in peers:
            changes = {
                "the NAT gets another address": nats.renumbered(nats.outermost(lab, host.name)),
                "the host moves to a phone's network": nats.visiting(lab, {host.name: phone.name}),
            }
            for name, change in changes.items():
                pause_s = asyncio.run(time_nat_change(peer, host, change))
                yield Sample(f"{name}/{peer.nat or 'none'}", "pause", pause_s, "s")
                forget(peer, host, LINGER_S)


async def time_nat_change(
    peer: AgentEntry, host: AgentEntry, change: AbstractAsyncContextManager[None]
) -> float:
    """Return a flow's longest pause in seconds during an address change and its reversal."""
    async with nat_paths.flowing(peer, host) as record:
        await asyncio.sleep(QUIET_S)
        async with change:
            await nat_paths.steady(record)
        await nat_paths.steady(record)
    return record.longest_gap_s


BENCHMARK = Benchmark(
    "The pause in a flow when hosts change their addresses",
    cases={
        "moves": partial(measure_moves, scenarios=SCENARIOS, delay_ms=DELAY_MS),
        "handover": partial(measure_moves, scenarios=SCENARIOS[:1], delay_ms=0),
        "nat": measure_nats,
    },
    targets=[
        Target(f"moves/{name}/wgmap", f"moves/{name}/round trip", "pause", max_round_trips)
        for name, _, _, max_round_trips in SCENARIOS
    ],
)
