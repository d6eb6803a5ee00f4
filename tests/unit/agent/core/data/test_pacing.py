"""Retries wait for the handshakes that are ahead of them, and only for those."""

import pytest

from wgmap_agent.core.data.pacing import ATTEMPT_S, BURST_S, MAX_START_BACKLOG_S, RetryPacer


def pacer_after(starts: int) -> RetryPacer:
    pacer = RetryPacer()
    for _ in range(starts):
        pacer.on_start(100.0)
    return pacer


def test_a_few_handshakes_delay_no_retry() -> None:
    assert pacer_after(40).reserve(100.0) == 100.0


def test_handshake_retries_are_spaced_out_after_a_burst() -> None:
    pacer = pacer_after(400)
    first = pacer.reserve(100.4)
    assert first == pytest.approx(100.0 + 401 * ATTEMPT_S - BURST_S)
    assert pacer.reserve(100.4) == pytest.approx(first + ATTEMPT_S)
    assert pacer.reserve(110.0) == 110.0


def test_no_number_of_first_attempts_starves_a_retry() -> None:
    assert pacer_after(100_000).reserve(100.0) < 100.0 + MAX_START_BACKLOG_S
