"""A command that takes over a second shows a progress line, but only on a terminal."""

import asyncio
import json
import os
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import click
import pytest

from support.builders import state_machine
from support.builders.admin_cluster import WGMAP, Cluster, serving, wgmap
from support.processes.terminal import terminal
from wgmap.cli.program import walk
from wgmap.cli.progress import QUIET_S
from wgmap.wg.keys import PublicKey
from wgmap_cluster.cli import main as cli_main

KEY = str(PublicKey(state_machine.key(1)))
# Each command with its arguments ("FILE" is a backup, "PEERS" a list of peers) and its progress
# text.
COMMANDS = {
    "status": ("", "waiting for the server"),
    "resolve": ("10.66.1.1", "waiting for the server"),
    "trace": ("10.66.1.1", "waiting for the server"),
    "usage": ("", "waiting for the server"),
    "audit": ("", "waiting for the server"),
    "events": ("--follow", "waiting for events"),
    "doctor": ("--config /dev/null", "checking the cluster"),
    "ui": ("", "waiting for the server"),
    "backup": ("OUT", "waiting for the server"),
    "restore": ("FILE", "waiting until the whole backup is committed"),
    "peer add": (f"a2 --prefix 10.66.2.1/32 --control-key {KEY}", "waiting for the server"),
    "peer set": ("a1 --limit 3", "waiting for the server"),
    "peer list": ("", "waiting for the server"),
    "peer show": ("a1", "waiting for the server"),
    "peer revoke": ("a1", "waiting until every server has revoked a1"),
    "peer suspend": ("a1", "waiting for the server"),
    "peer resume": ("a1", "waiting for the server"),
    "peer delete": ("a1", "waiting for the server"),
    "peer import": ("PEERS", "0 of 1 rows checked"),
    "group add": ("lan --prefix 10.66.3.0/24", "waiting for the server"),
    "group set": ("lan --exit", "waiting for the server"),
    "group list": ("", "waiting for the server"),
    "group show": ("lan", "waiting for the server"),
    "group delete": ("lan", "waiting for the server"),
    "device add": (f"phone --key {KEY}", "waiting for the server"),
    "device rekey": (f"phone --key {KEY}", "waiting for the server"),
    "device lock": ("phone", "waiting for the server"),
    "device unlock": ("phone", "waiting for the server"),
    "device list": ("", "waiting for the server"),
    "device show": ("phone", "waiting for the server"),
    "gateway add": (f"edge --address 192.0.2.100 --key {KEY}", "waiting for the server"),
    "gateway list": ("", "waiting for the server"),
    "gateway show": ("edge", "waiting for the server"),
    "gateway set": ("edge --max-tenants 5", "waiting for the server"),
    "gateway place": ("edge --tenant acme", "waiting for the server"),
    "gateway delete": ("edge", "waiting for the server"),
    "policy diff": ("POLICY", "waiting for the server"),
    "policy apply": ("POLICY", "waiting for the server"),
    "policy show": ("", "waiting for the server"),
    "policy remove": ("--yes", "waiting for the server"),
    "policy why": ("a1 a2:22", "waiting for the server"),
    "invite": ("", "waiting for the server"),
    "invitation list": ("", "waiting for the server"),
    "invitation withdraw": ("ID", "waiting for the server"),
    "mapping list": ("", "waiting for the server"),
    "mapping show": ("10.66.1.1", "waiting for the server"),
    "tenant add": ("acme", "waiting for the server"),
    "tenant delete": ("acme", "waiting for the server"),
    "tenant erase": ("acme --yes", "waiting for the server"),
    "tenant suspend": ("acme", "waiting for the server"),
    "tenant resume": ("acme", "waiting for the server"),
    "token create": ("crm --role read", "waiting for the server"),
    "trust init": ("", "waiting for the server"),
    "trust renew": ("", "waiting for the server"),
    "token list": ("", "waiting for the server"),
    "token resume": ("", "waiting for the server"),
    "token revoke": ("crm", "waiting for the server"),
    "tenant list": ("", "waiting for the server"),
    "tenant show": ("acme", "waiting for the server"),
    "tenant set": ("acme --max-mappings 5", "waiting for the server"),
    "server list": ("", "waiting for the server"),
    "gateway end-handoff": ("acme", "waiting for the server"),
    "confirm-upgrade": ("", "waiting for the server"),
    "server invite": ("ms4", "waiting for the server"),
    "server remove": ("ms3", "waiting until ms3 does not vote any more"),
    "server transfer-leader": ("ms2", "waiting for ms2 to lead"),
}
ALONE = {"completion", "manual", "policy check", "login", "logout"}  # These use no admin socket.


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.apply(state_machine.enrol("a1", 1, "10.66.1.0/24"))
        yield cluster


def peers(count: int) -> str:
    return "".join(
        json.dumps(
            {
                "name": f"p{number}",
                "prefixes": [f"10.66.{100 + (number >> 8)}.{number & 255}/32"],
                "control_key": str(
                    PublicKey(bytes([7, number >> 8, number & 255]).ljust(32, b"k"))
                ),
            }
        )
        + "\n"
        for number in range(count)
    )


def test_the_progress_tests_cover_every_command() -> None:
    commands = {
        context.command_path.removeprefix("wgmap ")
        for context in walk(cli_main.program)
        if not isinstance(context.command, click.Group)
    }
    assert commands == set(COMMANDS) | ALONE


@pytest.mark.drill
async def test_each_waiting_command_shows_a_progress_line_and_erases_it(
    cluster: Cluster, tmp_path: Path
) -> None:
    backup = tmp_path / "backup"
    many = tmp_path / "peers"
    deaf = tmp_path / "deaf.sock"
    assert (await wgmap(cluster, "backup", str(backup))).code == 0
    many.write_text(peers(1))
    places = {"FILE": str(backup), "OUT": str(tmp_path / "out"), "PEERS": str(many)}
    places["POLICY"] = os.devnull
    trust = str(tmp_path / "trust")
    assert (await wgmap(cluster, "trust", "init", WGMAP_TRUST=trust)).code == 0
    few = asyncio.Semaphore(4)

    async def check(name: str, given: str, text: str) -> None:
        words = [places.get(word, word) for word in given.split()]
        environment = {"WGMAP_TRUST": trust} if name.startswith("trust") else {}
        async with (
            few,
            terminal(
                "wgmap", "--socket", str(deaf), *name.split(), *words, environment=environment
            ) as shown,
        ):
            await shown.shows(f"wgmap: {text}")
            shown.interrupt()
            assert await shown.ends() == (130, ""), (name, shown.text)
            assert shown.left == "", (name, shown.text)

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(deaf))
        listener.listen(2 * len(COMMANDS))  # connections are established, and nobody answers
        async with asyncio.TaskGroup() as tasks:
            for name, (given, text) in COMMANDS.items():
                tasks.create_task(check(name, given, text))


@pytest.mark.slow
async def test_the_progress_line_does_not_affect_json_on_stdout(
    cluster: Cluster, tmp_path: Path
) -> None:
    file = tmp_path / "peers"
    file.write_text(peers(900))
    cluster.log.gate.clear()
    cluster.log.asked.clear()
    command = ("--socket", str(cluster.socket), "peer", "import", str(file), "--json")
    async with terminal("wgmap", *command) as shown:
        await shown.shows("wgmap: 0 of 900 peers (")  # with the seconds
        cluster.log.gate.set()
        code, out = await shown.ends()
        assert (code, json.loads(out)["enrolled"]) == (0, 900)
        assert shown.left == ""


async def test_a_quick_command_draws_no_progress_line(cluster: Cluster) -> None:
    async with terminal("wgmap", "--socket", str(cluster.socket), "peer", "list") as shown:
        code, _ = await shown.ends()
        assert (code, shown.text) == (0, "")


async def test_a_warning_does_not_share_a_line_with_the_progress_text(cluster: Cluster) -> None:
    cluster.log.followers.discard("ms3")
    async with terminal(
        "wgmap", "--socket", str(cluster.socket), "peer", "revoke", "a1", columns=40
    ) as shown:
        code, out = await shown.ends()
        assert (code, "a1 is revoked" in out) == (3, True)
        warning, *_, notice = shown.left.splitlines()
        assert warning.startswith("wgmap: warning: not every server")
        assert notice == "wgmap: not yet confirmed by: ms3"


@pytest.mark.slow
async def test_the_progress_line_is_truncated_to_the_terminal_width(
    cluster: Cluster, tmp_path: Path
) -> None:
    file = tmp_path / "peers"
    file.write_text(peers(1))
    cluster.log.gate.clear()
    command = ("--socket", str(cluster.socket), "peer", "import", str(file))
    async with terminal("wgmap", *command, columns=12) as shown:
        await shown.shows("wgmap: 0 of")
        cluster.log.gate.set()
        assert (await shown.ends())[0] == 0
        assert max(map(len, shown.drawn_lines)) == 12
        assert shown.left == ""


@pytest.mark.slow
@pytest.mark.parametrize("where", ["pipe", "dumb"])
async def test_no_progress_line_is_drawn_on_a_pipe_or_a_dumb_terminal(
    cluster: Cluster, tmp_path: Path, where: str
) -> None:
    file = tmp_path / "peers"
    file.write_text(peers(1))
    cluster.log.gate.clear()
    cluster.log.asked.clear()

    async def let_go() -> None:
        await cluster.log.asked.wait()
        await asyncio.sleep(QUIET_S + 0.3)  # long enough for a line to appear
        cluster.log.gate.set()

    waiting = asyncio.create_task(let_go())
    if where == "pipe":
        ended = await wgmap(cluster, "peer", "import", str(file))
        assert (ended.code, ended.err) == (0, "")
    else:
        command = ("--socket", str(cluster.socket), "peer", "import", str(file))
        async with terminal("wgmap", *command, environment={"TERM": "dumb"}) as shown:
            assert (await shown.ends())[0] == 0
            assert shown.text == ""
    await waiting


async def test_a_command_works_with_stderr_closed(cluster: Cluster) -> None:
    process = await asyncio.create_subprocess_exec(
        "sh",
        "-c",
        'exec "$0" "$@" 2>&-',
        str(WGMAP),
        "peer",
        "list",
        "--json",
        env={**os.environ, "WGMAP_SOCKET": str(cluster.socket)},
        stdout=asyncio.subprocess.PIPE,
    )
    out, _ = await process.communicate()
    assert (process.returncode, len(json.loads(out))) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "text"),
    [
        (("wgmap-agent", "--socket", "SOCKET", "status"), "waiting for the agent"),
        (("wgmap-agent", "trace", "10.66.1.1", "--socket", "SOCKET"), "waiting for the agent"),
    ],
)
async def test_waiting_for_an_agents_socket_also_shows_a_progress_line(
    tmp_path: Path, command: tuple[str, ...], text: str
) -> None:
    path = str(tmp_path / "agent.sock")
    program, *words = (path if word == "SOCKET" else word for word in command)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen(1)
        async with terminal(program, *words) as shown:
            await shown.shows(f"{program}: {text}")
            shown.interrupt()
            assert await shown.ends() == (130, "")
            assert shown.left == ""
