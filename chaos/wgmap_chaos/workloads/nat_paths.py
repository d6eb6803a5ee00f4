"""Observe the tunnels of hosts behind NATs: their paths, and flows across changes."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from wgmap_chaos.lab import observation, shell
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.topology import Nat
from wgmap_chaos.lab.waiting import until_true
from wgmap_chaos.workloads.flow import Flow, FlowRecord

STEADY = 50  # consecutive echoes that count as a steady flow: half a second
TIMEOUT_S = 40.0


def best_path(*kinds: Nat | None) -> str:
    """Return the best path that two NATs allow: "direct" or "relay"."""
    return "relay" if Nat.SYMMETRIC in kinds and None not in kinds else "direct"


def tunnel(source: AgentEntry, target: AgentEntry) -> dict[str, Any]:
    """Return the status of an agent's established tunnel to a peer; empty if it has none."""
    peers = (observation.agent_status(source.socket) or {}).get("peers", ())
    eid = f"{target.eids[0]}/32"
    return next((peer for peer in peers if eid in peer["eids"] and peer["state"] == "up"), {})


async def wait_for_path(first: AgentEntry, second: AgentEntry, path: str) -> None:
    """Wait until both agents use this path; raises LabError."""
    await until_true(
        lambda: tunnel(first, second).get("path") == tunnel(second, first).get("path") == path,
        f"{first.name} and {second.name}: {path}",
        TIMEOUT_S,
    )


def handshake(source: AgentEntry, target: AgentEntry) -> int:
    """Return when an established tunnel had its last handshake, in seconds since 1970."""
    argv = ["wg", "show", source.data_interface, "latest-handshakes"]
    times = dict(line.split() for line in shell.run(shell.inside(source.netns, argv)).splitlines())
    return int(times[tunnel(source, target)["key"]])


@asynccontextmanager
async def flowing(source: AgentEntry, target: AgentEntry) -> AsyncIterator[FlowRecord]:
    """Run a UDP test flow between two agents during the block; raises LabError.

    The block starts once packets pass steadily on the best path that the agents' NATs allow.
    """
    async with Flow(source.netns, target.netns, target.eids[0], linger_s=0.2) as flow:
        await wait_for_path(source, target, best_path(source.nat, target.nat))
        await steady(flow.record)
        yield flow.record


async def steady(record: FlowRecord) -> None:
    """Wait until a run of packets sent from now on has been echoed; raises LabError."""
    first = len(record.sent)

    def is_steady() -> bool:
        start = max(record.returned, default=0) - STEADY
        return start >= first and all(start + step in record.returned for step in range(STEADY))

    await until_true(is_steady, "the flow is steady", TIMEOUT_S)
