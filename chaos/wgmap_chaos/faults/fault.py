"""The common shape of all faults.

A fault has two parts. Its *action* is an async context manager that takes a lab and a victim:
entering it injects the fault, leaving it heals the fault, and both steps verify their effect,
because a fault without effect proves nothing. Tests and benchmarks call actions directly. A chaos
run combines the action with a random *choice of victim* from ``victims``.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, replace
from random import Random
from typing import TypeAlias, TypeVar

from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import Engine

VictimT = TypeVar("VictimT")
WIREGUARD = "wireguard"  # the role of a host's wireguard-go processes


Inject: TypeAlias = Callable[[Lab, Random], AbstractAsyncContextManager[Effect]]


@dataclass(frozen=True, slots=True)
class FaultType:
    """A kind of fault that a chaos run can inject. Two of the same ``area`` never run together."""

    name: str
    area: str  # the part of the lab that it disturbs, such as "servers" or "underlay"
    inject: Inject
    servers: int = 3  # the smallest lab that it needs: servers, agents, NATs and devices
    agents: int = 0
    signed_agents: int = 0
    nats: int = 0
    devices: int = 0
    needs_shared_gateway: bool = False
    engines: tuple[Engine, ...] = tuple(Engine)  # those on which it exists
    also: str = ""  # a second area that it disturbs
    hold_s: float = 0.0  # its minimum duration, whatever the scenario says
    missing: Callable[[], str] = str  # names a feature that the machine lacks, or returns ""

    def excludes(self, other: "FaultType") -> bool:
        """Return whether two faults disturb the same area, and so cannot run together."""
        areas = {self.area, self.also} - {""}
        return bool(areas & {other.area, other.also})


def only_on(engine: Engine, *kinds: FaultType) -> tuple[FaultType, ...]:
    """Restrict these fault types to one log engine: embedded Raft or etcd."""
    return tuple(replace(kind, engines=(engine,)) for kind in kinds)


def against(
    choose: Callable[[Lab, Random], Awaitable[VictimT]],
    action: Callable[[Lab, VictimT], AbstractAsyncContextManager[Effect]],
) -> Inject:
    """Build a fault's injector from a function that chooses the victim and an action on it."""

    @asynccontextmanager
    async def inject(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
        async with action(lab, await choose(lab, rng)) as effect:
            yield effect

    return inject
