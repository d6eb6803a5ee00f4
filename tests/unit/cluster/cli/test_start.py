"""What keeps a command quick: it imports little, keeps its connection, and is timed."""

import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import click
import pytest

from bench.commands import requests
from support.builders.admin_cluster import serving, wgmap
from wgmap.cli.api_client import SocketTarget
from wgmap.cli.program import walk
from wgmap_cluster.cli.main import program

LIST_MODULES = """
import sys
from wgmap_cluster.cli.main import main
main([*sys.argv[1:], "--socket=/dev/null"])
print(*sys.modules)
"""


@pytest.mark.parametrize("command", ["status", "peer list", "device add phone"])
def test_a_command_imports_neither_the_others_nor_the_servers_libraries(command: str) -> None:
    words = [sys.executable, "-c", LIST_MODULES, *command.split()]
    modules = set(subprocess.check_output(words, text=True).split())
    assert "wgmap_cluster.cli.command" in modules
    assert not modules & {"wgmap_cluster.cli.backup", "pydantic", "aiohttp"}


async def test_a_command_sends_its_requests_on_one_connection(tmp_path: Path) -> None:
    connect = SocketTarget.connect
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.set_tenant(7)
        with patch.object(SocketTarget, "connect", autospec=True, side_effect=connect) as spy:
            assert (await wgmap(cluster, "tenant", "set", "t7", "--max-peers=5")).code == 0
        assert spy.call_count == 1


def test_the_benchmark_knows_every_command() -> None:
    contexts = (each for each in walk(program) if not isinstance(each.command, click.Group))
    commands = {context.command_path.removeprefix("wgmap ") for context in contexts}
    assert commands == set(map(requests.name_of, requests.COMMANDS)) | requests.ELSEWHERE
