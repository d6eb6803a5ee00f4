"""A joined host applies the servers' changes to its assignment, without a login on the host."""

import json
import re
import subprocess
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from support.fragments import full_reassembly_queues
from support.lab import COMMAND_S, program, settling_lab
from support.waiting import wait_until
from wgmap.errors import UnavailableError
from wgmap_agent.assignment.assignments import SUSPENDED
from wgmap_agent.cli.join import LOG
from wgmap_agent.config import place
from wgmap_agent.core.control.servers import SHUT_OUT
from wgmap_agent.host import control_client
from wgmap_chaos.lab.observation import agent_status
from wgmap_chaos.lab.ping import first_reply_ms, ping
from wgmap_cluster.state.prefixes import MAX_PREFIXES

pytestmark = [pytest.mark.netns, pytest.mark.slow]
OPTIONS = "--servers=1", "--agents=1", "--hosts=1"
WAIT_S = 60.0
OFFERED = "10.66.50.0/24"
FOREIGN = "10.66.51.0/24"


def collect_replies(lines: Iterable[str], answered: set[int], is_done: Event) -> None:
    """Add the sequence number of each reply in the output of ``ping``, until ``is_done``."""
    for line in lines:
        if is_done.is_set():
            return
        if reply := re.search(r"icmp_seq=(\d+) ttl", line):
            answered.add(int(reply[1]))


@pytest.mark.drill
def test_a_router_gets_64_prefixes_while_ip_fragment_reassembly_is_unavailable(
    tmp_path: Path,
) -> None:
    """The answer to its join, its assignment, its registration and its mapping are all long."""
    addresses = [f"fd66::200:{number}" for number in range(MAX_PREFIXES + 1)]
    prefixes = [f"--prefix={address}" for address in addresses]
    with settling_lab(tmp_path, *OPTIONS) as lab:
        host = lab.file.hosts[0]
        other = lab.file.agents[0]
        join = program("wgmap-agent"), "join", "--state-dir", str(host.state_dir)
        with full_reassembly_queues(lab, lab.file.servers[0].netns, host.netns, other.netns):
            invitation = lab.wgmap("invite", "router", *prefixes[:-1])
            inside = "ip", "netns", "exec", host.netns, *join
            subprocess.run(inside, input=invitation, text=True, timeout=COMMAND_S, check=True)
            lab.wgmap("peer", "set", "router", *prefixes[1:])
            assert first_reply_ms(other.netns, addresses[-1], WAIT_S) is not None


@pytest.mark.guarantee
def test_a_host_applies_changes_to_its_assignment_from_the_servers(tmp_path: Path) -> None:  # noqa: PLR0915  # one life of a host
    with settling_lab(tmp_path, *OPTIONS) as lab, ExitStack() as stack:
        host = lab.file.hosts[0]
        other = lab.file.agents[0]
        config = host.state_dir / "agent.toml"
        socket = place(config).socket

        def join(invitation: str) -> None:
            command = program("wgmap-agent"), "join", "--state-dir", str(host.state_dir)
            inside = "ip", "netns", "exec", host.netns, *command, "--route", OFFERED
            subprocess.run(inside, input=invitation, text=True, timeout=COMMAND_S, check=True)

        def shown(**expected: object) -> Any:
            """Check that ``wgmap peer show`` has these values, and return all of them."""
            view = json.loads(lab.wgmap("peer", "show", "cpe", "--json", settle=False))
            assert expected.items() <= view.items()
            return view

        def problems() -> list[str]:
            return [problem["what"] for problem in (agent_status(socket) or {}).get("problems", ())]

        def reach(address: str) -> None:
            assert first_reply_ms(other.netns, address, WAIT_S) is not None

        join(lab.wgmap("invite", "cpe", "--prefix", "10.66.200.1", "--prefix", "10.66.200.5"))
        stack.callback(lambda: sys.stderr.write((host.state_dir / LOG).read_text()))
        lab.settle()
        assert shown(applied=True, offered_routes=[OFFERED])["version"]
        reach("10.66.200.5")

        # The address that goes is the source of the overlay's route.
        with (
            ping(other.netns, "10.66.200.5", "-O", "-i", "0.01") as lines,
            ThreadPoolExecutor() as pool,
        ):
            answered: set[int] = set()
            is_done = Event()
            pool.submit(collect_replies, lines, answered, is_done)
            try:
                wait_until(lambda: answered, "the flow", WAIT_S)
                lab.wgmap("peer", "set", "cpe", "--prefix=10.66.200.2", "--prefix=10.66.200.5")
                shown(applied=True)
                reach("10.66.200.2")
                sent = set(range(1, max(answered.copy()) + 10))
                wait_until(lambda: sent <= answered, lambda: f"lost: {sent - answered}", WAIT_S)
            finally:
                is_done.set()

        lab.wgmap("peer", "set", "cpe", "--route", OFFERED, "--route", FOREIGN)
        assert any(FOREIGN in what for what in problems())
        assert shown()["refusal"]
        assert len(shown(applied=False)["mappings"]) == 3, "the offered route is registered"
        reach("10.66.200.2")

        with suppress(UnavailableError):  # A stopping agent does not answer.
            control_client.request(socket, {"op": "stop"})
        lab.wgmap("peer", "set", "cpe", "--prefix", "10.66.200.3", settle=False)
        shown(applied=False, refusal=None)
        run = program("wgmap-agent"), "run", "--config", str(config)
        with subprocess.Popen(("ip", "netns", "exec", host.netns, *run)) as agent:
            try:
                wait_until(lambda: agent_status(socket), "the agent answers")
                lab.settle()
                shown(applied=True)
                reach("10.66.200.3")

                lab.wgmap("peer", "suspend", "cpe")
                assert SUSPENDED in problems()
                lab.wgmap("peer", "resume", "cpe")
                reach("10.66.200.3")

                lab.wgmap("tenant", "add", "acme", "--overlay", "172.16.0.0/16")
                lab.wgmap("peer", "set", "cpe", "--move-to", "acme", "--prefix", "172.16.0.1")
                shown(applied=True, registered=True)
                status = wait_until(lambda: agent_status(socket))
                assert (status["eids"], status["peers"]) == (["172.16.0.1/32"], [])
                assert status["tenant"] == "acme"
                assert agent.poll() is None

                lab.wgmap("peer", "delete", "cpe", "--yes")
                first_reply_ms(host.netns, "172.16.0.2", 1.0)  # The lookup gets no answer.
                wait_until(lambda: SHUT_OUT in problems(), lambda: str(problems()), WAIT_S)
            finally:
                agent.terminate()
