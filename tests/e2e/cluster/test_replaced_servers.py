"""A host that was off, and an old invitation, find a cluster whose servers are all new."""

import asyncio
import base64
import json
import subprocess
from pathlib import Path

import pytest

from support.lab import COMMAND_S, Lab, program, running_lab
from support.waiting import wait_until
from wgmap_agent.host.store import STATE
from wgmap_chaos.faults.agents import reboot_agent
from wgmap_chaos.faults.membership import replaced
from wgmap_cluster.admin import backup
from wgmap_cluster.state.rows import SigningKey

pytestmark = [pytest.mark.slow, pytest.mark.netns]


async def replace_all_servers(lab: Lab, absent_host: str) -> None:
    """Replace the servers one by one while a host is off, and wait until it is registered again."""
    async with reboot_agent(lab, absent_host):
        for name in lab.server_names:
            async with replaced(lab, name):
                pass


def private_cluster_key(lab: Lab, file: Path) -> bytes:
    """Take a backup, and return the private key that is in it."""
    lab.wgmap("backup", str(file))
    frames = backup.read([file.read_bytes()])
    rows = (row for frame in frames if isinstance(frame, backup.Rows) for row in frame.rows())
    (secret,) = (row.secret for row in rows if isinstance(row, SigningKey) and row.secret)
    return secret


@pytest.mark.drill
def test_a_host_and_an_invitation_still_work_after_all_servers_are_replaced(tmp_path: Path) -> None:
    with running_lab(tmp_path / "lab", "--agents", "2", "--hosts", "1") as lab:
        running, returning = lab.file.agents
        invitation = lab.wgmap("invite")
        state = returning.state_dir / STATE
        wait_until(lambda: json.loads(state.read_text())["cluster_key"], "the host has the key")
        asyncio.run(replace_all_servers(lab, returning.name))
        assert lab.agent_status(returning)["counters"]["server_list_found"] == 1
        assert lab.ping(returning, running) is not None

        host = lab.file.hosts[0]
        join = (program("wgmap-agent"), "join", "--state-dir", str(host.state_dir))
        joined = subprocess.run(
            ("ip", "netns", "exec", host.netns, *join),
            input=invitation,
            capture_output=True,
            text=True,
            timeout=COMMAND_S,
            check=False,
        )
        assert joined.returncode == 0, joined.stderr

        secret = private_cluster_key(lab, tmp_path / "backup")
        commands = (("status",), ("events",), ("audit",), ("server", "list"))
        shown = [lab.wgmap(*words, "--json", check=False).encode() for words in commands]
        shown += [lab.paths.log(name).read_bytes() for name in lab.server_names]
        forms = secret, secret.hex().encode(), base64.b64encode(secret), repr(secret).encode()
        assert not any(form in text for form in forms for text in shown)
