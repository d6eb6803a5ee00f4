"""No tunnel and no role without the rules that confine it, with an nft that fails on demand."""

import json
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from support.lab import COMMAND_S, Lab, program, running_lab
from support.netns import Namespace
from support.waiting import wait_until
from wgmap_agent import config
from wgmap_agent.host.control_client import request
from wgmap_chaos.lab.observation import agent_status
from wgmap_chaos.lab.ping import first_reply_ms

pytestmark = [pytest.mark.netns, pytest.mark.slow, pytest.mark.guarantee]
CAUSE = "No such file or directory"  # as without a kernel module
# It fails for each script that matches a pattern in the file ``refused``.
NFT = f"""#!/bin/sh
script=$(cat)
if printf '%s\\n' "$script" | grep -qf {{refused}}; then echo "Error: {CAUSE}" >&2; exit 1; fi
printf '%s\\n' "$script" | {{nft}} "$@"
"""
EVERYTHING = "table"
NAT_TABLE = "table inet .*_nat"


@dataclass(frozen=True)
class Site:
    """A host whose nft can fail, and which has a peer."""

    lab: Lab
    host: Namespace
    state_dir: Path
    programs: Path
    invitation: str

    def refuse(self, pattern: str) -> None:
        (self.programs / "refused").write_text(pattern)

    def agent(self, *arguments: str, text: str = "") -> str:
        """Run wgmap-agent with the failing nft; return its output and its exit code."""
        path = f"PATH={self.programs}:{os.environ['PATH']}"
        shell = "sh", "-c", '"$@" 2>&1; echo "exit code $?"', "sh"
        command = "env", path, *shell, program("wgmap-agent"), *arguments
        return self.host.run(*command, text=text, timeout_s=COMMAND_S)

    def join(self, *options: str) -> str:
        return self.agent("join", f"--state-dir={self.state_dir}", *options, text=self.invitation)

    @property
    def settings(self) -> config.AgentConfig:
        return config.load(self.state_dir / "agent.toml")

    def problems(self) -> str:
        return str((agent_status(self.settings.agent.socket) or {"problems": "?"})["problems"])

    def peers(self, interface: str) -> list[str]:
        return self.host.run("wg", "show", interface, "peers").split()

    def own_addresses(self) -> list[Any]:
        links = json.loads(self.host.run("ip", "-json", "address", "show", "scope", "global"))
        tunnels = self.settings.data.interface, self.settings.control.interface
        return [ip for link in links if link.get("ifname") in tunnels for ip in link["addr_info"]]

    def refusal(self) -> str:
        return json.loads(self.lab.wgmap("peer", "show", "router", "--json"))["refusal"] or ""

    def wait_until_working(self) -> None:
        wait_until(lambda: CAUSE not in self.problems() and self.own_addresses(), self.problems)
        address = str(self.lab.agent("a1").eids[0])
        wait_until(lambda: first_reply_ms(self.host.name, address, 1) is not None, "a reply")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    programs = tmp_path_factory.mktemp("bin")
    nft = programs / "nft"
    nft.write_text(NFT.format(refused=programs / "refused", nft=shutil.which("nft")))
    nft.chmod(0o755)
    options = "--servers=1", "--agents=1", "--hosts=1", "--patient"
    with running_lab(tmp_path_factory.mktemp("lab"), *options) as lab:
        [host] = lab.file.hosts
        made = Site(
            lab, Namespace(host.netns), host.state_dir, programs, lab.wgmap("invite", "router")
        )
        made.refuse("")
        assert "exit code 0" in made.join()
        yield made


def test_a_host_whose_flushed_rules_cannot_be_put_back_is_offline_until_they_can(
    site: Site,
) -> None:
    site.wait_until_working()
    tunnels = site.settings.data.interface, site.settings.control.interface
    site.refuse(EVERYTHING)
    site.host.run("nft", "flush ruleset")
    wait_until(lambda: not site.own_addresses(), "the addresses are withdrawn")
    assert not any(map(site.peers, tunnels))
    assert CAUSE in site.problems()
    peer = str(site.lab.agent("a1").eids[0])
    assert tunnels[0] in site.host.run("ip", "route", "get", peer), "it would leave in the clear"
    site.refuse("")
    site.wait_until_working()


@pytest.mark.drill
def test_a_role_whose_table_is_refused_fails_its_command_and_is_shown_by_the_servers(
    site: Site,
) -> None:
    site.wait_until_working()
    site.lab.wgmap("peer", "set", "router", "--exit")
    site.refuse(NAT_TABLE)
    output = site.join("--exit")
    assert CAUSE in output
    assert "exit code 0" not in output
    wait_until(lambda: CAUSE in site.refusal(), site.refusal)
    assert site.peers(site.settings.control.interface)
    assert first_reply_ms(site.host.name, str(site.lab.agent("a1").eids[0]), 1) is None
    assert not site.peers(site.settings.data.interface)
    assert not request(site.settings.agent.socket, {"op": "ready"})["ready"]

    site.lab.wgmap("peer", "set", "router", "--no-exit")  # It can still hear that.
    site.wait_until_working()
    wait_until(lambda: not site.refusal(), site.refusal)
    site.refuse("")


def test_an_exit_node_is_not_used_without_the_kill_switch(site: Site) -> None:
    site.wait_until_working()
    site.refuse("kill_switch")
    socket = site.settings.agent.socket
    output = site.agent(f"--socket={socket}", "exit-node", "use", "a1")
    assert CAUSE in output
    assert "exit code 0" not in output
    assert request(socket, {"op": "status"})["exit_node"] is None
    site.wait_until_working()
    site.refuse("")
