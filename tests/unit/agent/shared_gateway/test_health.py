"""The supervisor's health check of an agent that may be hostile."""

import asyncio
import json
import os
from dataclasses import asdict
from ipaddress import ip_address
from pathlib import Path

import pytest

from wgmap.protocol.shared_gateways import MAX_PROBLEM
from wgmap_agent.assignment.assignments import REFUSED_FIX, SIGNED_FIX
from wgmap_agent.core.control.holding import NO_ADDRESS_FIX, SPLIT_FIX
from wgmap_agent.core.problems import Note
from wgmap_agent.host.firewall import drops
from wgmap_agent.shared_gateway import health, notes

SERVING = {"registered": True, "problems": [], "gateway": {"is_running": True}}


async def check(directory: Path, answer: str, uid_offset: int = 0) -> health.Health | None:
    served = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.readline():
            writer.write(f"{answer}\n".encode())
        writer.close()
        served.set()

    async with await asyncio.start_unix_server(serve, directory / "s"):
        result = await health.ask(directory / "s", os.getuid() + uid_offset)
        await served.wait()
    return result


async def ask(directory: Path, answer: str, uid_offset: int = 0) -> str | None:
    result = await check(directory, answer, uid_offset)
    return result.complaint if result else None


async def shown(directory: Path, own_notes: list[Note], problems: list[Note]) -> tuple[Note, ...]:
    """Return what the operator reads of a serving agent, which must stay healthy."""
    status = SERVING | {
        "notes": [asdict(note) for note in own_notes],
        "problems": [asdict(problem) | {"peer": "nas"} for problem in problems],
    }
    result = await check(directory, json.dumps({"ok": status}))
    assert result is not None
    assert result.complaint == ""
    return result.notes


def dropped(reason: drops.Reason) -> Note:
    addresses = ip_address("10.66.44.9"), ip_address("10.66.1.1")
    return drops.Sample(reason, "wgm-gateway", *addresses).note()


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


async def test_many_problems_of_one_kind_do_not_hide_a_used_up_quota(tmp_path: Path) -> None:
    offline = [Note(f"host{number} cannot be reached", "start it") for number in range(100)]
    first, second, *others = await shown(tmp_path, [dropped(drops.TOO_MANY_CONNECTIONS)], offline)
    assert [first, *others] == offline[: notes.MAX_NOTES - 1]
    assert "from 10.66.44.9 " in second.what
    assert "cannot raise" in second.fix


async def test_only_the_first_notes_of_a_huge_answer_are_ranked(tmp_path: Path) -> None:
    flood = [Note("the same", "again")] * health.MAX_CONSIDERED
    assert set(await shown(tmp_path, [*flood, Note("late", "another")], [])) == {flood[0]}


async def test_padding_in_a_note_forges_no_line(tmp_path: Path) -> None:
    [note] = await shown(tmp_path, [Note("a".ljust(72) + "Notes on victim:", "")], [])
    assert note.what == "a Notes on victim:"


async def test_hostile_notes_are_few_short_and_printable(tmp_path: Path) -> None:
    hostile = [Note("\x1b\n" * 999, "\u202e" * 999 + str(number)) for number in range(99)]
    harmless = Note("?" * notes.MAX_TEXT, "?" * notes.MAX_TEXT)
    assert await shown(tmp_path, hostile, hostile) == (harmless,) * notes.MAX_NOTES


@pytest.mark.parametrize(
    "reason",
    [
        drops.WRONG_SOURCE,
        drops.NO_TUNNEL,
        drops.FOREIGN_SOURCE,
        drops.NOT_SERVED,
        drops.NOT_FOR_DEVICES,
        drops.NO_REPLY,
        drops.NO_NAT,
        drops.TOO_MANY_CONNECTIONS,
        drops.TOO_MANY_CONTACTS,
    ],
    ids=lambda reason: reason.name,
)
async def test_no_remedy_names_a_setting_that_a_shared_gateway_lacks(
    tmp_path: Path, reason: drops.Reason
) -> None:
    [note] = await shown(tmp_path, [dropped(reason)], [])
    assert note.what == dropped(reason).what
    assert len(note.fix) < notes.MAX_TEXT
    assert not any(section in note.fix for section in ("agent.", "underlay.", "names.", "net."))


@pytest.mark.parametrize("fix", [REFUSED_FIX, SIGNED_FIX, NO_ADDRESS_FIX], ids=len)
async def test_no_remedy_needs_the_agents_file_or_socket(tmp_path: Path, fix: str) -> None:
    [note] = await shown(tmp_path, [], [Note("a problem", fix)])
    assert "host's file" not in note.fix
    assert "wgmap-agent ready" not in note.fix


async def test_notes_on_ipv6_and_on_another_firewall_are_left_out(tmp_path: Path) -> None:
    ipv4, ipv6 = (Note(f"this exit forwards no IPv{each}, because", "") for each in (4, 6))
    assert await shown(tmp_path, [ipv4, ipv6, dropped(drops.FIREWALL)], []) == (ipv4,)
