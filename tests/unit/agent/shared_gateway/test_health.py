"""The supervisor's health check of an agent that may be hostile."""

import asyncio
import json
import os
from pathlib import Path

import pytest

from wgmap.protocol.shared_gateways import MAX_PROBLEM
from wgmap_agent.core.control.holding import SPLIT_FIX
from wgmap_agent.shared_gateway import health

SERVING = {"registered": True, "problems": [], "gateway": {"is_running": True}}


async def ask(directory: Path, answer: str, uid_offset: int = 0) -> str | None:
    served = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.readline():
            writer.write(f"{answer}\n".encode())
        writer.close()
        served.set()

    async with await asyncio.start_unix_server(serve, directory / "s"):
        complaint = await health.ask(directory / "s", os.getuid() + uid_offset)
        await served.wait()
    return complaint


async def test_the_health_check_ignores_a_socket_of_another_user(tmp_path: Path) -> None:
    answer = json.dumps({"ok": SERVING})
    assert await ask(tmp_path, answer) == ""
    assert await ask(tmp_path, answer, uid_offset=1) is None


@pytest.mark.parametrize("answer", ["", '{"ok": 1}', '{"x": ' + "[" * 50_000], ids=len)
async def test_a_malformed_health_response_counts_as_no_answer(tmp_path: Path, answer: str) -> None:
    assert await ask(tmp_path, answer) is None


async def test_an_agents_problem_text_is_truncated_and_made_printable(tmp_path: Path) -> None:
    status = SERVING | {"gateway": None, "problems": [{"what": "\x1b\n" * 999, "peer": None}]}
    expected = "its gateway does not run: ".ljust(MAX_PROBLEM, "?")
    assert await ask(tmp_path, json.dumps({"ok": status})) == expected


@pytest.mark.parametrize("fix", [SPLIT_FIX, "another"], ids=["split", "other"])
async def test_a_serving_agent_is_unhealthy_only_in_a_split_brain(tmp_path: Path, fix: str) -> None:
    status = SERVING | {"problems": [{"what": "", "fix": fix, "peer": None}]}
    complaint = await ask(tmp_path, json.dumps({"ok": status}))
    assert complaint == (health.SPLIT_BRAIN if fix == SPLIT_FIX else "")
