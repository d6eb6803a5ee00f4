"""The diagnostics that a failed test prints in addition to its traceback."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

import pytest

from support import diagnostics


@dataclass
class Gone:
    """A host that was taken down in the middle of a test; its log is there."""

    name: str
    logs: tuple[Path, ...]

    def state(self) -> str:
        raise ConnectionRefusedError


def test_a_failure_report_also_describes_hosts_that_were_taken_down(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_text("".join(f"2026-12-01T10:00:{n:02}.000 message {n}\n" for n in range(60)))
    hosts = [Gone("a1", (log,)), Gone("a2", (tmp_path / "none",))]
    with diagnostics.observed(hosts):
        lines = diagnostics.report().splitlines()
    assert len(lines) == diagnostics.MAX_LINES
    assert lines[:2] == [f"{name}: no answer (ConnectionRefusedError())" for name in ("a1", "a2")]
    assert lines[-1].endswith("message 59")


def test_a_failure_report_shows_where_an_interrupted_coroutine_was_waiting() -> None:
    async def waits() -> None:
        asyncio.get_running_loop().call_soon(exit, "as a timeout does, from below the loop")
        await asyncio.sleep(60)

    with asyncio.Runner() as runner:
        with pytest.raises(SystemExit) as error:
            runner.run(waits())
        assert "await asyncio.sleep(60)" in diagnostics.suspended(error)
