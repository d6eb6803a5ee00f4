"""The sequence of a chaos round, with fake faults that only record their steps."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from support.builders.chaos_run import FLEET_RUN, NO_QUORUM, RUN, SERVER_DOWN, call
from support.waiting import eventually
from wgmap.clock import now
from wgmap_chaos.checkers import progress, subscriptions
from wgmap_chaos.faults.fault import FaultType
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.history.file import Recorder
from wgmap_chaos.history.records import CROWD, Late, Op, Subscribed
from wgmap_chaos.lab.errors import LabError, StuckError
from wgmap_chaos.run import rounds
from wgmap_chaos.run.schedule import PlannedRound


class Player:
    """Plays rounds in a lab whose only load is ``register``."""

    def __init__(self, recorder: Recorder) -> None:
        self.recorder = recorder
        self.steps: list[str] = []
        self.flush = AsyncMock()

    def fault(self, name: str, effect: Effect | None) -> FaultType:
        @asynccontextmanager
        async def inject(*_: object) -> AsyncIterator[Effect]:
            if effect is None:
                raise LabError("no such tool")
            self.steps.append(f"inject {name}")
            try:
                yield effect
            finally:
                self.steps.append(f"heal {name}")

        return FaultType(name, name, inject)

    def play(self, *kinds: FaultType) -> asyncio.Task[str]:
        player = rounds.Rounds(Mock(), self.recorder, AsyncMock(), Mock(), self.flush)
        return asyncio.create_task(player.play(PlannedRound(1, kinds)))

    def register(self) -> None:
        self.recorder.add(call(Op.REGISTER, now(), ended=now()))

    async def serve(self, task: asyncio.Task[str]) -> str:
        while not task.done():
            self.register()
            await asyncio.sleep(0.001)
        return await task


@pytest.fixture
def player(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Player]:
    monkeypatch.setattr(rounds, "POLL_S", 0.001)
    with Recorder(tmp_path / "history") as recorder:
        recorder.add(RUN.model_copy(update={"operations": (Op.REGISTER,)}))
        yield Player(recorder)


async def test_faults_that_leave_a_quorum_stay_active_until_a_registration_succeeds(
    player: Player,
) -> None:
    task = player.play(player.fault("kill", SERVER_DOWN), player.fault("move", Effect(("a1",))))
    await eventually(lambda: len(player.steps) >= 2)
    await asyncio.sleep(0.05)  # the window in which no heal may come
    assert player.steps == ["inject kill", "inject move"]
    assert (await player.serve(task)).startswith("kill (ms3) + move (a1): lasted")
    assert player.steps[2:] == ["heal kill", "heal move"]
    assert not any(result.broken for result in progress.check(player.recorder.history))


async def test_a_quorum_loss_is_healed_without_progress_and_the_recovery_waits_for_progress(
    player: Player,
) -> None:
    task = player.play(player.fault("kill", NO_QUORUM))
    await eventually(lambda: "heal kill" in player.steps)
    await asyncio.sleep(0.05)  # the window in which the round must not end
    assert not task.done()
    assert "recovered" in await player.serve(task)


async def test_the_timeout_ends_hold_and_recovery_and_both_are_recorded_as_stuck(
    player: Player, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "STUCK_S", 0.01)
    monkeypatch.setattr(rounds, "LAST_LOOK_S", 0.01)
    with pytest.raises(StuckError, match=r"no recovery .*: register"):
        await player.play(player.fault("kill", SERVER_DOWN))
    found = [text for result in progress.check(player.recorder.history) for text in result.broken]
    assert found == ["stuck while the faults were held: register", "stuck after the heal: register"]


async def test_a_fleets_round_ends_only_when_all_hosts_are_subscribed(player: Player) -> None:
    history = player.recorder.history
    history.runs[0] = FLEET_RUN
    task = player.play(player.fault("kill", NO_QUORUM))
    await eventually(lambda: len(history.stages) == 2)
    player.recorder.add(Subscribed(time=now(), hosts=200, subscribed=199))
    await asyncio.sleep(0.05)  # the window in which the round must not end
    assert not history.rounds
    player.recorder.add(Subscribed(time=now(), hosts=200, subscribed=200))
    assert "recovered in" in await task


async def test_a_round_in_which_the_fleet_fell_behind_prints_no_time_of_recovery(
    player: Player,
) -> None:
    history = player.recorder.history
    history.runs[0] = FLEET_RUN
    task = player.play(player.fault("kill", NO_QUORUM))
    await eventually(lambda: len(history.stages) == 2)
    player.recorder.add(Late(who=CROWD, at=now() - 2, by_s=2))
    player.recorder.add(Subscribed(time=now(), hosts=200, subscribed=200))
    assert (await task).endswith("recovered; not timed, because the crowd fell behind its timers")


async def test_a_fleet_that_is_not_subscribed_within_the_bound_is_stuck(
    player: Player, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscriptions, "BOUND_S", 0.01)
    monkeypatch.setattr(rounds, "LAST_LOOK_S", 0.01)
    player.recorder.history.runs[0] = FLEET_RUN
    with pytest.raises(StuckError, match="not all hosts were subscribed"):
        await player.play(player.fault("kill", NO_QUORUM))


async def test_a_fault_is_healed_if_the_next_cannot_be_injected(player: Player) -> None:
    with pytest.raises(LabError, match="no such tool"):
        await player.play(player.fault("kill", SERVER_DOWN), player.fault("trace", None))
    assert player.steps == ["inject kill", "heal kill"]


async def test_a_stage_sees_the_records_that_another_process_still_holds(player: Player) -> None:
    held: list[float] = []

    def flush() -> None:
        # The registration is made after one look at the history, and arrives with the next.
        for time in held:
            player.recorder.add(call(Op.REGISTER, time, ended=time))
        held[:] = [now()]

    player.flush.side_effect = flush
    assert "recovered" in await player.play(player.fault("kill", NO_QUORUM))
