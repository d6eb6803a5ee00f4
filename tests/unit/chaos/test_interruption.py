"""Signals interrupt a lab command only at the points where it checks for them."""

import asyncio
import signal

import pytest

from wgmap_chaos.lab import interruption
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.waiting import POLL_S


@pytest.mark.parametrize("number", interruption.SIGNALS)
def test_a_signal_raises_an_error_only_at_an_explicit_check(number: signal.Signals) -> None:
    before = signal.getsignal(number)
    with interruption.interruptible():
        interruption.check()
        signal.raise_signal(number)  # raising here could leave a lock held
        with pytest.raises(LabError, match=f"interrupted by {number.name}"):
            interruption.check()
    interruption.check()  # the next command starts afresh
    assert signal.getsignal(number) == before


def test_a_signal_that_an_inner_block_missed_is_kept_for_the_outer_one() -> None:
    with interruption.interruptible():
        with interruption.interruptible():
            signal.raise_signal(signal.SIGTERM)
        with pytest.raises(LabError, match="SIGTERM"):
            interruption.check()


def test_a_signal_cancels_the_coroutine_and_a_second_signal_does_not_abort_its_cleanup() -> None:
    cleaned = []

    async def work() -> None:
        try:
            signal.raise_signal(signal.SIGTERM)
            await asyncio.Event().wait()
        finally:
            signal.raise_signal(signal.SIGTERM)
            await asyncio.sleep(3 * POLL_S)  # a cleanup that outlasts the polling
            cleaned.append(True)

    with pytest.raises(LabError, match="SIGTERM"):
        interruption.run(work())
    assert cleaned
