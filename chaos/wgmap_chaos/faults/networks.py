"""Faults of the underlay: partitions between hosts, delay, loss, duplication and reordering."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import asdict
from random import Random

from wgmap_chaos.faults import cuts, shapes, victims
from wgmap_chaos.faults.fault import FaultType, against, only_on
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab import commands
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.netem import Counters, Quality
from wgmap_chaos.lab.topology import Engine
from wgmap_chaos.lab.waiting import until

MAX_LOSS_PERCENT = 3.0
MAX_DELAY_MS = 20.0
MAX_DUPLICATE_PERCENT = 20.0
MAX_JITTER_MS = 10.0
SLOW_MS = 150.0  # extra delay each way: several times the delay to the other servers


@asynccontextmanager
async def cut(
    lab: Lab,
    links: shapes.Cuts,
    *,
    down: Sequence[str] = (),
    is_minority: bool = False,
    data: bool = False,
) -> AsyncIterator[Effect]:
    """Drop the packets of these (sender, receiver) pairs during the block; raises LabError.

    ``down`` are hosts without which all others still reach each other. ``is_minority`` says that
    they are servers that reach no quorum.

    Before healing, it waits until each pair has lost a packet. A pair is exempt if its server was
    replaced meanwhile, because a host that is cut off never learns of the new server.
    """
    table = lab.unique_name()
    replaced_before = len(lab.replaced)
    senders_by_receiver: dict[str, list[str]] = defaultdict(list)
    for sender, receiver in links:
        senders_by_receiver[receiver].append(sender)
    try:
        for receiver, senders in senders_by_receiver.items():
            addresses = {sender: lab.addresses(sender) for sender in senders}
            await cuts.deafen(lab.netns(receiver), table, addresses)
        targets = tuple(sorted({name for link in links for name in link}))
        minority = tuple(down) if is_minority else ()
        yield Effect(targets, data=data, down=tuple(down), minority=minority)
        pairs = {frozenset(link) for link in links}
        await asyncio.gather(*(_wait_for_drop(lab, table, pair, replaced_before) for pair in pairs))
    finally:
        for receiver in senders_by_receiver:
            await cuts.deafen(lab.netns(receiver), table, {})
    for receiver in senders_by_receiver:
        if await cuts.dropped(lab.netns(receiver), table):
            raise LabError(f"the cut at {receiver} is not healed")


async def _wait_for_drop(lab: Lab, table: str, pair: frozenset[str], replaced_before: int) -> None:
    first, second = sorted(pair)

    async def has_dropped() -> bool:
        if pair & set(lab.replaced[replaced_before:]):
            return True
        at_first = await cuts.dropped(lab.netns(first), table)
        at_second = await cuts.dropped(lab.netns(second), table)
        return at_first.get(second, 0) + at_second.get(first, 0) > 0

    await until(has_dropped, f"a dropped packet between {first} and {second}")


def isolated(lab: Lab, name: str) -> AbstractAsyncContextManager[Effect]:
    """Cut a server off from the other servers in both directions."""
    return cut(lab, shapes.around(name, lab.server_names), down=[name], is_minority=True)


def deaf(lab: Lab, name: str) -> AbstractAsyncContextManager[Effect]:
    """Drop the packets from the other servers to this one."""
    return cut(lab, shapes.deaf(name, lab.server_names), down=[name], is_minority=True)


def mute(lab: Lab, name: str) -> AbstractAsyncContextManager[Effect]:
    """Drop the packets from this server to the others."""
    return cut(lab, shapes.mute(name, lab.server_names), down=[name], is_minority=True)


def ring(lab: Lab, order: Sequence[str]) -> AbstractAsyncContextManager[Effect]:
    """Let each server reach only its neighbours in ``order``."""
    return cut(lab, shapes.ring(order), down=order[2:])


def bridged(lab: Lab, order: Sequence[str]) -> AbstractAsyncContextManager[Effect]:
    """Partition the servers into two halves; only the first server of ``order`` reaches both."""
    return cut(lab, shapes.bridge(order), down=order[1 : (len(order) + 1) // 2])


def split(lab: Lab, side: Sequence[str]) -> AbstractAsyncContextManager[Effect]:
    """Cut a minority of the servers off from the remaining ones."""
    return cut(lab, shapes.halves(side, lab.server_names), down=side, is_minority=True)


def deaf_agent(lab: Lab, name: str) -> AbstractAsyncContextManager[Effect]:
    """Drop the packets from all servers to an agent."""
    return cut(lab, {(server, name) for server in lab.server_names}, down=[name])


@asynccontextmanager
async def black_holed(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Silently drop every frame that a server sends or receives on the underlay."""
    server = lab.server(name)
    table = f"table netdev {lab.unique_name()}"
    device = f'device "{server.underlay_port}"'
    chains = "".join(
        f"chain {hook} {{ type filter hook {hook} {device} priority 0; drop; }}\n"
        for hook in ("ingress", "egress")
    )
    try:
        await cuts.nft(server.netns, "-f", "-", text=f"{table} {{\n{chains}}}\n")
        yield Effect((name,), down=(name,))
    finally:
        await cuts.nft(server.netns, "-f", "-", text=f"add {table}\ndelete {table}\n")


@asynccontextmanager
async def all_black_holed(lab: Lab, names: Sequence[str]) -> AsyncIterator[Effect]:
    """Cut these servers off from each other and from everything else, while they keep running."""
    async with AsyncExitStack() as heals:
        for name in names:
            await heals.enter_async_context(black_holed(lab, name))
        yield Effect(tuple(names), down=tuple(names), minority=tuple(names))


@asynccontextmanager
async def slowed(lab: Lab, name: str, extra_ms: float = SLOW_MS) -> AsyncIterator[Effect]:
    """Add one-way delay to every path from and to a host."""
    others = [host.name for host in lab.file.members if host.name != name]

    def set_delay(delay_ms: float) -> None:
        for source, target in shapes.between([name], others):
            lab.divert(source, target, delay_ms)

    try:
        await asyncio.to_thread(set_delay, extra_ms)
        yield Effect((name,))
    finally:
        await asyncio.to_thread(set_delay, 0)


@asynccontextmanager
async def degraded(
    lab: Lab, quality: Quality, took_effect: Callable[[Counters], bool]
) -> AsyncIterator[Effect]:
    """Add delay, loss, duplication or jitter to the whole underlay during the block.

    ``took_effect`` tells from the network emulator's counters that frames have been affected.
    """

    async def is_degraded() -> bool:
        return took_effect(await asyncio.to_thread(commands.relayed, lab.directory))

    try:
        await asyncio.to_thread(commands.set_quality, lab.directory, **asdict(quality))
        await until(is_degraded, f"an effect of {quality}")
        hosts = tuple(host.name for host in lab.plan.hosts)
        # Switching the relay in and out loses packets, whatever the quality is.
        yield Effect(hosts, data=True, duplicates_frames=quality.duplicate_percent > 0)
    finally:
        await asyncio.to_thread(commands.set_quality, lab.directory, **asdict(Quality()))


async def _minority_with_leader(lab: Lab, rng: Random) -> list[str]:
    leader = await lab.wait_for_leader()
    followers = [name for name in lab.server_names if name != leader]
    return [leader, *rng.sample(followers, len(followers) // 2 - 1)]


def _cut_agent_from_servers(lab: Lab, rng: Random) -> AbstractAsyncContextManager[Effect]:
    agent = rng.choice(lab.agent_names)
    servers = rng.sample(lab.server_names, rng.randint(1, len(lab.server_names)))
    down = servers if 2 * len(servers) < len(lab.server_names) else [agent]
    return cut(lab, shapes.between([agent], servers), down=down)


def _cut_first_flow(lab: Lab, rng: Random) -> AbstractAsyncContextManager[Effect]:
    source, target = lab.agent_names[:2]
    is_one_way = rng.random() < 0.5
    links = {(source, target)} if is_one_way else shapes.between([source], [target])
    return cut(lab, links, data=True)


def _delay_and_lose(lab: Lab, rng: Random) -> AbstractAsyncContextManager[Effect]:
    quality = Quality(rng.uniform(2.0, MAX_DELAY_MS), rng.uniform(0.5, MAX_LOSS_PERCENT))
    return degraded(lab, quality, lambda frames: frames.lost > 0)


def _duplicate_and_reorder(lab: Lab, rng: Random) -> AbstractAsyncContextManager[Effect]:
    quality = Quality(
        duplicate_percent=rng.uniform(2.0, MAX_DUPLICATE_PERCENT),
        jitter_ms=rng.uniform(1.0, MAX_JITTER_MS),
    )
    return degraded(lab, quality, lambda frames: frames.duplicated > 0 and frames.overtaken > 0)


_MESH_KINDS = only_on(
    Engine.EMBEDDED,
    FaultType("cut the leader off", "mesh", against(victims.leader, isolated)),
    FaultType("cut a server off", "mesh", against(victims.any_server, isolated)),
    FaultType("the leader is deaf", "mesh", against(victims.leader, deaf)),
    FaultType("the leader is mute", "mesh", against(victims.leader, mute)),
    FaultType("a server is deaf", "mesh", against(victims.any_server, deaf)),
    FaultType("ring of servers", "mesh", against(victims.shuffled_servers, ring)),
    FaultType("halves of servers", "mesh", against(_minority_with_leader, split)),
    FaultType("bridge of servers", "mesh", against(victims.shuffled_servers, bridged), servers=5),
)
KINDS = (
    *_MESH_KINDS,
    FaultType(
        "cut all servers off",
        "servers",
        against(victims.all_servers, all_black_holed),
        also="underlay",
    ),
    FaultType("an agent without servers", "agents", _cut_agent_from_servers, servers=1, agents=1),
    FaultType(
        "an agent that hears no server",
        "agents",
        against(victims.any_agent, deaf_agent),
        servers=1,
        agents=1,
    ),
    FaultType("agents apart", "underlay", _cut_first_flow, servers=1, agents=2),
    FaultType("loss and delay", "underlay", _delay_and_lose, servers=1),
    FaultType("twice and in disorder", "underlay", _duplicate_and_reorder, servers=1),
)
