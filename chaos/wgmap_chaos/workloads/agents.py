"""Workloads for real agents: key rotations and first contacts."""

import asyncio
import itertools
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random

from wgmap.clock import now
from wgmap.errors import ConflictError, WgmapError
from wgmap_agent.host.control_client import request
from wgmap_agent.host.store import NEXT_KEY
from wgmap_chaos.history import records
from wgmap_chaos.lab.lab import Lab, forget
from wgmap_chaos.lab.topology import DEFAULT_TENANT
from wgmap_chaos.workloads import first_packet
from wgmap_chaos.workloads.flow_process import pairs

ROTATION_TIMEOUT_S = 60.0  # a new key must be registered first, which needs a quorum
POLL_S = 0.1


class Rotations:
    """Rotates the data key of a random agent, one rotation at a time."""

    def __init__(self, lab: Lab, rng: Random, record: Callable[[records.Record], None]) -> None:
        self._lab = lab
        self._rng = rng
        self._record = record
        self._stopped = asyncio.Event()

    async def run(self, rate: float) -> None:
        """Run until stopped."""
        while not self._stopped.is_set() and rate > 0 and self._lab.agent_names:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._rng.expovariate(rate)):
                    await self._stopped.wait()
                    return
            self._record(await self._rotate(self._rng.choice(self._lab.agent_names)))

    def stop(self) -> None:
        """Start no further rotation."""
        self._stopped.set()

    async def _rotate(self, name: str) -> records.Call:
        agent = self._lab.agent(name)
        begun = now()
        fields = {"who": "operator", "op": records.Op.ROTATE, "key": name, "begun": begun}
        try:
            await asyncio.to_thread(request, agent.socket, {"op": "rotate"})
        except ConflictError as error:  # the previous rotation is still in progress
            return records.Call.model_validate(
                {**fields, "outcome": records.Outcome.FAIL, "ended": now(), "error": str(error)}
            )
        except WgmapError as error:
            outcome = records.Outcome.UNKNOWN
            return records.Call.model_validate({**fields, "outcome": outcome, "error": str(error)})
        ended = await self._wait_for_completion(agent.state_dir / NEXT_KEY)
        outcome = records.Outcome.UNKNOWN if ended is None else records.Outcome.OK
        return records.Call.model_validate({**fields, "outcome": outcome, "ended": ended})

    async def _wait_for_completion(self, key: Path) -> float | None:
        """Return the time when the new key came into use, or None if no server accepted it."""
        end = now() + ROTATION_TIMEOUT_S
        while now() < end:
            if not await asyncio.to_thread(key.exists):
                return now()
            await asyncio.sleep(POLL_S)
        return None


class Contacts:
    """Makes two agents without a flow forget each other, and measures their first contact."""

    def __init__(self, lab: Lab, rng: Random, record: Callable[[records.Record], None]) -> None:
        self._lab = lab
        self._rng = rng
        self._record = record
        names = lab.agents_of(DEFAULT_TENANT)
        busy = {frozenset((pair.source, pair.target)) for pair in pairs(names)}
        for group in lab.file.groups:  # The flows of devices pass through any member.
            busy |= {frozenset((names[0], member)) for member in group.members}
        all_pairs = itertools.permutations(names, 2)
        self._pairs = [pair for pair in all_pairs if frozenset(pair) not in busy]
        self._stopped = asyncio.Event()

    async def run(self, rate: float) -> None:
        """Run until stopped."""
        while not self._stopped.is_set() and rate > 0 and self._pairs:
            await asyncio.sleep(self._rng.expovariate(rate))
            await asyncio.to_thread(self._make_contact, *self._rng.choice(self._pairs))

    def stop(self) -> None:
        """Start no further contact."""
        self._stopped.set()

    def _make_contact(self, source: str, target: str) -> None:
        ends = self._lab.agent(source), self._lab.agent(target)
        with suppress(WgmapError):  # one agent is down, so they may still know each other
            forget(*ends)
            begun = now()
            reply = first_packet.probe(*ends)
            duration_s = None if reply is None else reply.after_ms / 1e3
            self._record(
                records.Contact(source=source, target=target, begun=begun, duration_s=duration_s)
            )
