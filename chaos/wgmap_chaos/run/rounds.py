"""Plays one round of a chaos run: inject faults, hold them, heal them, and wait for the recovery.

Hold and recovery are *stages*. Each lasts until all events that ``checkers.progress`` expects in it
have occurred, or until the timeout that means "stuck". The workloads run all the time.
With a fleet, the round then goes on until all hosts are subscribed.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from random import Random

from wgmap.clock import now
from wgmap_chaos.checkers import progress, subscriptions
from wgmap_chaos.checkers.progress import Expectation
from wgmap_chaos.history import lateness
from wgmap_chaos.history.file import Recorder
from wgmap_chaos.history.records import Fault, Round, Stage
from wgmap_chaos.lab.errors import StuckError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.waiting import STUCK_S, Deadline
from wgmap_chaos.run.schedule import PlannedRound

POLL_S = 0.5
MAX_NAMED_HOSTS = 5
LAST_LOOK_S = 10.0  # at a lab that is stuck, so that the report names only the broken flows
BEHIND = "the crowd fell behind its timers"
WITHOUT_FAULTS = PlannedRound(0, ())


class Rounds:
    """Injects and heals one set of faults after another in a lab, and records each such round."""

    def __init__(
        self,
        lab: Lab,
        recorder: Recorder,
        converge: Callable[[Deadline], Awaitable[None]],
        on_rekey: Callable[[], None],
        flush: Callable[[], Awaitable[None]],
    ) -> None:
        """Prepare to inject faults into a lab, and to record them.

        ``converge`` waits until the lab has recovered. ``on_rekey`` is called when a fault has
        given a server new keys. ``flush`` waits until the history has all that other processes
        have recorded so far.
        """
        self._lab = lab
        self._record = recorder.add
        self._history = recorder.history
        self._converge = converge
        self._on_rekey = on_rekey
        self._flush = flush
        self.current = 0  # the number of the round that has begun last

    async def play(self, planned: PlannedRound) -> str:
        """Run one round of faults, and return a one-line summary of it.

        Raises StuckError if the lab does not recover, and LabError if a fault cannot be injected.
        """
        self.current = planned.number
        await asyncio.sleep(planned.calm_s)
        begun = now()
        line = await self._disturb(planned) if planned.kinds else ""
        healed = now()
        deadline = Deadline(STUCK_S)
        await self._converge(deadline)
        missing = await self._wait_for_effects(healed, deadline, is_hold=False)
        is_subscribed = bool(missing) or await self._wait_for_subscriptions(healed)
        played = Round(number=planned.number, begun=begun, ended=now())
        self._record(played)
        is_behind = lateness.is_behind(self._history, played)
        remark = f"; {BEHIND}" if is_behind else ""
        if missing:
            problem = progress.describe(missing[0])
            raise StuckError(f"no recovery within {STUCK_S:.0f} s: {problem}{remark}")
        if not is_subscribed:
            bound_s = subscriptions.BOUND_S
            raise StuckError(f"not all hosts were subscribed within {bound_s:.0f} s{remark}")
        if is_behind:
            return f"{line}, recovered; not timed, because {BEHIND}"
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
        """Wait for the events expected under faults or in the recovery; return those still missing.

        The phase is recorded in the history as a ``Stage``.
        """
        stage = Stage(round=self.current, is_hold=is_hold, begun=begun, due=begun, ended=begun)
        # The operations come first, because one of them is a closing whose effect is then due.
        stage, _ = await self._poll(stage, deadline, "service")
        last_look = Deadline(LAST_LOOK_S)
        deadline = max(deadline, last_look, key=lambda each: each.remaining)
        stage, missing = await self._poll(stage.model_copy(update={"due": stage.ended}), deadline)
        self._record(stage)
        return missing

    async def _wait_for_subscriptions(self, healed: float) -> bool:
        """Wait until all hosts of a fleet are subscribed, and return whether that has happened."""
        if self._history.run.fleet is None:
            return True
        # The checker needs a sample from after its bound.
        deadline = Deadline(healed + subscriptions.BOUND_S + LAST_LOOK_S - now())
        while subscriptions.all_subscribed_after_s(self._history, healed) is None:
            if not deadline.remaining:
                return False
            await asyncio.sleep(POLL_S)
        return True

    async def _poll(
        self, stage: Stage, deadline: Deadline, *checkers: str
    ) -> tuple[Stage, list[Expectation]]:
        """Poll until all events that these liveness checks expect have occurred, or time runs out.

        Returns the test phase (``Stage``) with its new end time, and the missing events.
        """
        while True:
            stage = stage.model_copy(update={"ended": now()})
            # A record that came later could add an expectation to a stage that has already ended.
            await self._flush()
            expected = progress.expectations(self._history, stage, *checkers)
            missing = [expectation for expectation in expected if expectation.met_at is None]
            if not (missing and deadline.remaining):
                return stage, missing
            await asyncio.sleep(POLL_S)


def _label(fault: Fault) -> str:
    hosts = fault.effect.down or fault.effect.targets
    return f"{fault.name} ({', '.join(hosts)})" if len(hosts) <= MAX_NAMED_HOSTS else fault.name
