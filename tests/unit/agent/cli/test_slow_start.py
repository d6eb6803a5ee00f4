"""Commands and units wait for an agent whose nft is slow."""

import re
from pathlib import Path

import pytest

from wgmap.net.nftables.text_rules import NFT_TIMEOUTS_S
from wgmap_agent.cli import join
from wgmap_agent.daemon.notifier import MAX_SLOW_START_S
from wgmap_agent.daemon.service import SLOW_NFT
from wgmap_agent.host import control_client

UNITS = Path(__file__).parents[4] / "deploy/debian/wgmap-agent/usr/lib/systemd/system"


@pytest.mark.parametrize(
    ("problem", "registered_at", "is_awaited"),
    [
        (SLOW_NFT.what, 5 * join.REGISTRATION_TIMEOUT_S, True),
        (SLOW_NFT.what, 2 * MAX_SLOW_START_S, False),
        ("no map server answers", 5 * join.REGISTRATION_TIMEOUT_S, False),
    ],
)
def test_only_a_slow_nft_prolongs_the_wait_for_the_registration_and_not_forever(
    monkeypatch: pytest.MonkeyPatch, problem: str, registered_at: float, is_awaited: bool
) -> None:
    clock_s = 0.0

    def request(*_: object) -> control_client.Json:
        nonlocal clock_s
        clock_s += 10
        return {"registered": clock_s >= registered_at, "problems": [{"what": problem}]}

    monkeypatch.setattr(join, "now", lambda: clock_s)
    monkeypatch.setattr(join, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(control_client, "request", request)
    statuses = join.poll_starting_agent(Path("agent.sock"))
    assert any(status["registered"] for status in statuses) == is_awaited


def test_the_guards_unit_outlasts_every_attempt_to_run_nft() -> None:
    """After its timeout, the network would come up without the kill switch."""
    unit = (UNITS / "wgmap-agent-guard.service").read_text()
    [timeout_s] = re.findall(r"(?m)^TimeoutStartSec=(\d+)$", unit)
    assert int(timeout_s) > 2 * sum(NFT_TIMEOUTS_S)
