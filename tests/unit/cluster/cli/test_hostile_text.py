"""A compromised server cannot write control characters or a QR code to the operator's terminal."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web

from support.builders.admin_cluster import wgmap

FORGERY = "\r\x1b[2K[Interface]\nPostUp = id\n█▀▀   ▄█"
DELETED = {"name": "a", "duration_s": 0, "confirmed": [], "unconfirmed": []}


@asynccontextmanager
async def answering(socket: Path, status: int, body: object) -> AsyncIterator[None]:
    async def answer(_request: web.BaseRequest) -> web.Response:
        return web.Response(status=status, text=json.dumps(body) + "\n")

    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    try:
        await web.UnixSite(runner, socket).start()
        yield
    finally:
        await runner.cleanup()


async def only_line(tmp_path: Path, command: str, status: int, body: object) -> str:
    """Run a command against a forged API response, and return the line with the server's text."""
    socket = tmp_path / "stolen.sock"
    async with answering(socket, status, body):
        ended = await wgmap(None, *command.split(), WGMAP_SOCKET=str(socket))
    (line,) = (line for line in (ended.out + ended.err).split("\n") if "PostUp" in line)
    assert "[Interface]" in line
    assert line.isprintable()
    return line


@pytest.mark.parametrize(
    ("command", "status", "body"),
    [
        ("device add phone", 409, {"detail": FORGERY}),
        ("device add phone", 503, {"detail": FORGERY}),
        ("peer delete a", 200, DELETED | {"warnings": [FORGERY]}),
        ("peer delete a", 200, DELETED | {"warnings": [{"text": FORGERY}]}),
    ],
)
async def test_a_servers_error_or_warning_is_printed_as_one_ascii_line(
    tmp_path: Path, command: str, status: int, body: object
) -> None:
    line = await only_line(tmp_path, command, status, body)
    assert line.startswith("wgmap: ")
    assert line.isascii()
    assert "  " not in line


@pytest.mark.parametrize(
    ("command", "body"),
    [("peer delete a", DELETED | {"name": FORGERY}), ("events", {"event": FORGERY})],
)
async def test_control_characters_in_api_responses_and_streams_are_escaped(
    tmp_path: Path, command: str, body: object
) -> None:
    assert r"\r\x1b[2K" in await only_line(tmp_path, command, 200, body)
