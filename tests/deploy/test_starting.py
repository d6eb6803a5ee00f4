"""Starting an agent: the error if it does not become ready, and when it needs a restart."""

import json
import os

import pytest

from support.processes.ansible import ControlHost, fake_host, needs_ansible, role_tasks

pytestmark = [pytest.mark.slow, needs_ansible]
STARTED = 4_000_000_000  # later than any file that this machine may have in /etc/wgmap
# Like systemctl with an agent that cannot start, it fails unless --no-block is given.
SYSTEMCTL = """case "$*" in
show*) printf 'ActiveState={state}\\nUnitFileState=enabled\\nExecMainStartTimestamp=@{started}' ;;
*--no-block*) ;;
*) exit 1 ;;
esac
"""
SUSPENDED = {"registered": False, "problems": [{"what": "this host is suspended"}]}
# The state of the unit, the agent's status, and the time of a file that it reads.
AGENTS = {
    "unheard": ("inactive", {"registered": False}, STARTED),
    "suspended": ("active", SUSPENDED, STARTED),
    "current": ("active", {"registered": True}, STARTED),
    "outdated": ("active", {"registered": False}, STARTED + 1),
}


@pytest.fixture(scope="module")
def output(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Start all agents, and return the output of the play."""
    directory = tmp_path_factory.mktemp("starting")
    control = ControlHost(directory)
    control.make()
    hosts = {}
    for name, (state, status, written) in AGENTS.items():
        programs = {
            "systemctl": SYSTEMCTL.format(state=state, started=STARTED),
            "wgmap-agent": f"echo '{json.dumps(status)}'",
        }
        hosts[name] = fake_host(directory / name, programs=programs, modules=("command", "unit"))
        (directory / name / "key").touch()
        os.utime(directory / name / "key", (written, written))
    variables = {
        "agent_gateway_key": "{{ inventory_dir }}/{{ inventory_hostname }}/key",
        "agent_ready_timeout_s": 1,
    }
    message = "{{ inventory_hostname }} must restart: {{ agent_unit.is_outdated }}"
    tasks = [*role_tasks("agent", "start"), {"ansible.builtin.debug": {"msg": message}}]
    inventory = {"agents": {"hosts": hosts}}
    return control.play_tasks(inventory, "agents", tasks, "-e", json.dumps(variables)).output


def test_an_agent_that_cannot_register_is_reported_and_does_not_block_the_play(output: str) -> None:
    assert "unheard is not registered" in output
    assert "unheard must restart" not in output


def test_a_suspended_agent_does_not_fail_the_play(output: str) -> None:
    assert "suspended must restart: False" in output


def test_a_configuration_change_from_an_earlier_run_still_requires_a_restart(output: str) -> None:
    assert "current must restart: False" in output
    assert "outdated must restart: True" in output
