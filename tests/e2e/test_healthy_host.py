"""The agent's doctor in the shared lab. agent/test_doctor.py has the faults, and its own lab."""

from pathlib import Path

import pytest

from support.lab import Lab, execute, program
from wgmap_agent.host.names.dns import LISTEN

pytestmark = [pytest.mark.netns, pytest.mark.one_server]


def test_doctor_finds_no_fault_on_a_healthy_host(lab: Lab) -> None:
    """This includes names, because the host's resolver asks the agent."""
    agent = lab.agent("a4")  # Earlier tests in this lab disturb the first two agents.
    resolver = Path("/etc/netns", agent.netns, "resolv.conf")
    resolver.parent.mkdir(parents=True)
    resolver.write_text(f"nameserver {LISTEN}\n")
    enter = ("ip", "netns", "exec", agent.netns, program("wgmap-agent"))
    try:
        ended = execute(*enter, "doctor", "--config", str(agent.config))
    finally:
        resolver.unlink()
        resolver.parent.rmdir()
    assert ended.returncode == 0, ended.stdout + ended.stderr
    for line in ("registered", "1280 bytes reach the map servers", "a4.wgmap is found"):
        assert line in ended.stdout
    assert "WARN" not in ended.stdout
