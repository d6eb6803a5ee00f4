"""The schedule of a run's faults: one or two at a time, with calm periods in between."""

import asyncio
from collections.abc import Callable, Sequence
from random import Random

from wgmap.clock import now
from wgmap_chaos.faults import catalogue
from wgmap_chaos.faults.fault import FaultType
from wgmap_chaos.history.records import Fault
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.run.scenario import FaultsSection

REST_EVERY_S = 120.0


class Injector:
    """Draws faults from a seed. A fault that has no effect, or does not heal, aborts the run."""

    def __init__(
        self,
        lab: Lab,
        kinds: Sequence[FaultType],
        section: FaultsSection,
        rng: Random,
        record: Callable[[Fault], None],
        on_rekey: Callable[[], None],
    ) -> None:
        """``on_rekey`` is called after a fault has given a server new keys."""
        self._lab = lab
        self._kinds = kinds
        self._section = section
        self._rng = rng
        self._record = record
        self._on_rekey = on_rekey

    async def run(self, seconds: float) -> None:
        """Start faults for this long, and return when the last one is healed; raises LabError.

        It takes longer if the machine is too slow for the scenario's minimum number of faults.
        """
        end = now() + seconds
        rest_at = now() + REST_EVERY_S
        count = 0
        for together in catalogue.order(self._kinds, self._rng, self._section.together):
            if now() >= end and count >= self._section.at_least:
                return
            count += len(together)
            hold_s = self._rng.uniform(*self._section.hold_s)
            async with asyncio.TaskGroup() as tasks:
                for kind in together:
                    rng = Random(self._rng.getrandbits(64))  # noqa: S311  # must be reproducible
                    tasks.create_task(self._inject(kind, hold_s, rng))
            await asyncio.sleep(self._rng.uniform(*self._section.calm_s))
            if now() >= rest_at:
                await asyncio.sleep(self._section.rest_s)
                rest_at = now() + REST_EVERY_S

    async def _inject(self, kind: FaultType, hold_s: float, rng: Random) -> None:
        begun = now()
        async with kind.inject(self._lab, rng) as effect:
            effective = now()
            await asyncio.sleep(max(hold_s, kind.hold_s))
            healing = now()
        if effect.rekeys_server:
            self._on_rekey()
        fault = Fault(
            name=kind.name,
            targets=effect.targets,
            roles=effect.roles,
            data=effect.data,
            is_outage=effect.is_outage,
            is_failover=effect.is_failover,
            revokes_device=effect.revokes_device,
            suspends_tenant=effect.suspends_tenant,
            begun=begun,
            effective=effective,
            healing=healing,
            healed=now(),
        )
        self._record(fault)
        phases = f"{effective - begun:.1f}, {healing - effective:.1f}, {fault.healed - healing:.1f}"
        print(f"{begun:9.1f} {kind.name}: {', '.join(fault.targets)} ({phases} s)", flush=True)
