"""Plays a round: inject, hold, heal, and wait for the recovery.

Hold and recovery are *stages*. Each lasts until every effect has come that ``checkers.progress``
expects in it, or until the limit that means "stuck". The load runs all the time.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from random import Random

from wgmap.clock import now
from wgmap_chaos.checkers import progress
from wgmap_chaos.checkers.progress import Expectation
from wgmap_chaos.history.file import Recorder
from wgmap_chaos.history.records import Fault, Round, Stage
from wgmap_chaos.lab.errors import StuckError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.waiting import STUCK_S, Deadline
from wgmap_chaos.run.schedule import PlannedRound

POLL_S = 0.5
MAX_NAMED_HOSTS = 5
LAST_LOOK_S = 10.0  # at a lab that is stuck, so that the report names only the broken flows
WITHOUT_FAULTS = PlannedRound(0, ())


class Rounds:
    """Plays one round after another in a lab, and records them."""

    def __init__(
        self,
        lab: Lab,
        recorder: Recorder,
        converge: Callable[[Deadline], Awaitable[None]],
        on_rekey: Callable[[], None],
    ) -> None:
        """``converge`` records the conditions of a recovery; ``on_rekey`` follows new servers."""
        self._lab = lab
        self._record = recorder.add
        self._history = recorder.history
        self._converge = converge
        self._on_rekey = on_rekey
        self.current = 0  # the number of the round that has begun last

    async def play(self, planned: PlannedRound) -> str:
        """Play a round, and return a line about it.

        Raises StuckError if the lab does not recover, and LabError if a fault cannot be injected.
        """
        self.current = planned.number
        begun = now()
        line = await self._disturb(planned) if planned.kinds else ""
        healed = now()
        deadline = Deadline(STUCK_S)
        await self._converge(deadline)
        missing = await self._wait_for_effects(healed, deadline, is_hold=False)
        self._record(Round(number=planned.number, begun=begun, ended=now()))
        if missing:
            raise StuckError(f"no recovery within {STUCK_S:.0f} s: {progress.describe(missing[0])}")
        return f"{line}, recovered in {now() - healed:.0f} s"

    async def _disturb(self, planned: PlannedRound) -> str:
        """Inject the faults in their order, hold them, and heal them."""
        rng = Random(planned.seed)  # noqa: S311  # must be reproducible
        heals = [AsyncExitStack() for _ in planned.kinds]
        names = []
        async with AsyncExitStack() as after_error:
            for kind, heal in zip(planned.kinds, heals, strict=True):
                await after_error.enter_async_context(heal)
                begun = now()
                effect = await heal.enter_async_context(kind.inject(self._lab, rng))
                fault = Fault(
                    round=self.current, name=kind.name, effect=effect, begun=begun, effective=now()
                )
                self._record(fault)
                names.append(_label(fault))
            effective = now()
            await asyncio.sleep(planned.hold_s)
            missing = await self._wait_for_effects(effective, Deadline(STUCK_S), is_hold=True)
            healing = now()
            # One heal may need the other, as an agent needs the servers for its registration.
            async with asyncio.TaskGroup() as tasks:
                for heal in heals:
                    tasks.create_task(heal.aclose())
        if any(effect.rekeys_server for effect in self._history.effects_of(planned.number)):
            self._on_rekey()
        outcome = f"lasted {healing - effective:.0f} s, healed in {now() - healing:.0f} s"
        if missing:
            outcome = f"STUCK: {progress.describe(missing[0])}; {outcome}"
        return f"{' + '.join(names)}: {outcome}"

    async def _wait_for_effects(
        self, begun: float, deadline: Deadline, *, is_hold: bool
    ) -> list[Expectation]:
        """Wait until a stage is over, record it, and return the effects that have not come."""
        stage = Stage(round=self.current, is_hold=is_hold, begun=begun, due=begun, ended=begun)
        # The operations come first, because one of them is a closing whose effect is then due.
        stage, _ = await self._poll(stage, deadline, "service")
        last_look = Deadline(LAST_LOOK_S)
        deadline = max(deadline, last_look, key=lambda each: each.remaining)
        stage, missing = await self._poll(stage.model_copy(update={"due": stage.ended}), deadline)
        self._record(stage)
        return missing

    async def _poll(
        self, stage: Stage, deadline: Deadline, *checkers: str
    ) -> tuple[Stage, list[Expectation]]:
        """Extend a stage until these checkers miss nothing in it, or until the deadline."""
        while True:
            stage = stage.model_copy(update={"ended": now()})
            expected = progress.expectations(self._history, stage, *checkers)
            missing = [expectation for expectation in expected if expectation.met_at is None]
            if not (missing and deadline.remaining):
                return stage, missing
            await asyncio.sleep(POLL_S)


def _label(fault: Fault) -> str:
    hosts = fault.effect.down or fault.effect.targets
    return f"{fault.name} ({', '.join(hosts)})" if len(hosts) <= MAX_NAMED_HOSTS else fault.name
