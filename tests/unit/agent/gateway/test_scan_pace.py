"""When a hosted gateway dumps its WireGuard: seldom, unless something is going on."""

import asyncio
from collections import Counter
from unittest.mock import AsyncMock, Mock

import pytest

from support.waiting import TIMEOUT_S
from wgmap.wg.keys import PrivateKey
from wgmap_agent.gateway import runner as module
from wgmap_agent.gateway.runner import BUSY_S, MAX_SCAN_PAUSE_S, Runner
from wgmap_agent.host.pace import Pace
from wgmap_agent.shared_gateway.worker.hosted import HOSTING


@pytest.fixture
def runner(monkeypatch: pytest.MonkeyPatch) -> Runner:
    monkeypatch.setattr(module, "now", lambda: 100.0)
    made = Runner(Mock(), PrivateKey.generate(), Mock(), Counter(), Mock(), hosting=HOSTING)
    made.core = Mock(bound=None, has_sightings=False)
    return made


def test_data_makes_the_scans_frequent_for_a_while_but_keepalives_do_not(
    runner: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pause_after(received: int) -> float:
        runner._follow_traffic(Mock(peers={1: Mock(rx_bytes=received, tx_bytes=0)}))
        return runner._longest_scan_pause_s()

    assert pause_after(32) == HOSTING.quiet_poll_s
    assert pause_after(32 + 128) == 0
    monkeypatch.setattr(module, "now", lambda: 100.0 + BUSY_S)
    assert pause_after(32 + 128 + 32) == HOSTING.quiet_poll_s


def test_a_quiet_gateway_scans_when_the_rights_of_its_devices_expire(runner: Runner) -> None:
    runner.core.bound = Mock(confirmed_at=42.0, max_age_s=60.0)
    assert runner._longest_scan_pause_s() == 2.0


@pytest.mark.parametrize(
    ("state", "pause_s"),
    [
        ({"is_holder": False}, MAX_SCAN_PAUSE_S),
        ({"peers": {}}, MAX_SCAN_PAUSE_S),
        ({"peers": {}, "has_sightings": True}, 0.0),
    ],
)
def test_a_gateway_without_sessions_only_checks_for_drift_unless_it_has_sites(
    runner: Runner, state: dict[str, object], pause_s: float
) -> None:
    runner.core = Mock(**({"bound": None, "has_sightings": False} | state))
    assert runner._longest_scan_pause_s() == pause_s


async def test_questions_cause_at_most_one_scan_out_of_turn(runner: Runner) -> None:
    runner._scan = AsyncMock()
    await asyncio.gather(*(runner._scan_early() for _ in range(3)))
    assert runner._scan.await_count == 1


async def test_an_event_ends_one_long_pause() -> None:
    pace = Pace()
    pace.hasten()
    await asyncio.wait_for(pace.wait(0.0, 10 * TIMEOUT_S), TIMEOUT_S)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(pace.wait(0.0, 10 * TIMEOUT_S), 0.01)
