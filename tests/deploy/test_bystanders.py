"""A machine's fault stops only the work that needs that machine, unless the run has caused it.

Ansible ends a playbook when all hosts of a play, or of a ``serial`` batch, have failed. So each
play that works on machines, and therefore has ``become``, takes one of two forms:

- It **goes on**. It spans all groups and has no ``serial``, so it ends the playbook only if no
  machine is left. Its first task ends the play for the hosts of other groups. Its one block repeats
  that condition, because ``--start-at-task`` and ``--skip-tags`` can skip the first task.
  Ungrouped hosts stay out: Ansible takes a key in an inventory directory for one, and prints it.
- It **stops** the run at any fault, to protect the quorum or to hold back a bad release. That takes
  ``any_errors_fatal`` and ``max_fail_percentage``: with only one, Ansible goes on after an
  unreachable host. Even so it would run the remaining batches, so these have only living hosts, and
  begin with ``end_play``. Servers need neither, because each first asks for the cluster's health.
"""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.ansible_plugins import COLLECTION, load
from support.lanes import drill
from support.processes.ansible import (
    MACHINE,
    UNREACHABLE,
    ControlHost,
    Done,
    fake_host,
    joined,
    listing,
    needs_ansible,
    role_tasks,
)

PLAYBOOKS = sorted((COLLECTION / "playbooks").glob("*.yml"))
TENANT = {"name": "default", "overlay": ["10.66.0.0/16"], "domain": None, "instance_id": 0}
TENANT |= {"own_overlay": False, "suspended": False}
WGMAP = """case "$*" in
*"server list") echo '{"servers": []}' ;;
*" list"*) echo '[]' ;;
esac"""
RELEASE = "1.2.0"
# What a host says about a file that is to be copied, and about its repository.
FETCHING = {"stat": {"exists": False}, "versions": {"wgmap-agent": [f"{RELEASE}-1"]}}
VARIABLES = {
    "common_version": RELEASE,
    "common_overlay": TENANT["overlay"],
    "common_firewall": False,
    "common_repository": "https://apt.example.net",
    "common_repository_key": __file__,
    "agent_ready_timeout_s": 1,
    "agent_jitter_s": 0,
    "shared_gateway_address": "192.0.2.100",
    "monitoring_alerting": False,
}


@pytest.mark.parametrize("playbook", PLAYBOOKS, ids=lambda path: path.stem)
def test_each_play_on_machines_either_goes_on_after_a_fault_or_stops_the_run(
    playbook: Path,
) -> None:
    for play in yaml.safe_load(playbook.read_text()):
        if play.get("become") and play.get("any_errors_fatal"):
            assert play.get("max_fail_percentage") == 0, play["name"]
            if "serial" in play and not play["hosts"].startswith("map_servers"):
                assert play["tasks"][0].get("ansible.builtin.meta") == "end_play", play["name"]
        elif play.get("become"):
            assert play["hosts"] == "all:!ungrouped", play["name"]
            others = {"serial", "max_fail_percentage", "roles", "pre_tasks", "post_tasks"}
            assert not others & set(play), play["name"]
            selection, work = play["tasks"]
            assert selection["ansible.builtin.meta"] == "end_host", play["name"]
            assert selection["when"] == work["when"].replace(" in ", " not in "), play["name"]


@pytest.mark.parametrize(
    ("sizes", "numbers"),
    [(2, [1, 1, 2, 2, 3]), ("10%", [1, 2, 3, 4, 5]), ([1, "60%"], [1, 2, 2, 2, 3])],
)
def test_hosts_are_divided_into_batches_as_by_serial(sizes: Any, numbers: list[int]) -> None:
    batch_number = load("filter", "batches").batch_number
    assert [batch_number(host, list("abcde"), sizes) for host in "abcde"] == numbers


def inventory(control: ControlHost, **groups: dict[str, Any]) -> dict[str, Any]:
    """Return an inventory with these groups' hosts, and the working server ms1 by default."""
    server = fake_host(
        control.directory / "ms1", programs={"wgmap": WGMAP}, listed=listing([TENANT])
    )
    groups = {"map_servers": {"ms1": server}} | groups
    return {"all": {"vars": VARIABLES}} | {name: {"hosts": hosts} for name, hosts in groups.items()}


def pair(first: dict[str, Any], second: dict[str, Any]) -> dict[str, Any]:
    return {"gw1": first | {"shared_gateway_seat": 1}, "gw2": second | {"shared_gateway_seat": 2}}


def obliging(control: ControlHost, name: str) -> dict[str, Any]:
    """Return a host on which every module succeeds, and whose daemon is outdated."""
    status = {"name": name, "registered": True, "problems": [], "version": RELEASE}
    unit = {"is_outdated": True, "is_running": True}
    result = MACHINE | unit | {"rc": 0, "stdout": json.dumps(status)}
    return fake_host(control.directory / name, modules=(), result=result | FETCHING)


def upgradable(control: ControlHost, name: str, before: str, after: str) -> dict[str, Any]:
    """Return an agent with an old package, which is ``well`` or ``ill`` before and after.

    After its upgrade it may also be ``cut off``, or print a ``garbled`` status.
    """
    directory = control.directory / name
    host = fake_host(directory, modules=(), result={"rc": 0})
    for stage, state, version in (("before", before, "1.1.0"), ("after", after, RELEASE)):
        status = json.dumps({"registered": state == "well", "version": version})
        status = f"Warning\n{status}" if state == "garbled" else status
        result = joined("key") | FETCHING | {"rc": 0, "stdout": status}
        result["packages"] = MACHINE["packages"] | {"wgmap-agent": f"{version}-1"}
        (directory / stage).write_text(json.dumps(result | {"unreachable": state == "cut off"}))
    # The module `unit` restarts the daemon with the new release.
    Path(host["ansible_python_interpreter"]).write_text(
        f"#!/bin/sh\ncd {directory}\n"
        'case "$(cat)" in *.modules.unit\\\'*) touch upgraded ;; esac\n'
        "if [ -e upgraded ]; then cat after; else cat before; fi\n"
    )
    return host


def upgraded(control: ControlHost) -> list[str]:
    return sorted(path.parent.name for path in control.directory.glob("*/upgraded"))


def left_out(played: Done) -> dict[str, str]:
    """Return the reasons by host, from the end of a run."""
    lines = played.output.partition("Left out:\n")[2].splitlines()
    return dict(line.strip().split(" ", 1) for line in lines if line.startswith("  "))


def worked(played: Done, *tasks: str) -> list[str]:
    """Return the hosts on which these tasks have succeeded, in the order of the output."""
    return [
        line.partition("[")[2].partition("]")[0]
        for section in played.output.split("\nTASK [")
        if section.partition("]")[0].endswith(tasks)
        for line in section.splitlines()
        if line.startswith(("ok: [", "changed: ["))
    ]


@pytest.mark.slow
@needs_ansible
class TestRuns:
    """Real playbooks on fake hosts."""

    @pytest.mark.drill
    def test_routers_are_deployed_in_batches_though_all_other_machines_of_the_run_have_failed(
        self, control: ControlHost
    ) -> None:
        refusal = {"failed": True, "msg": "its disk is full"}
        hosts = inventory(
            control,
            shared_gateways=pair(UNREACHABLE, fake_host(control.directory / "gw2", result=refusal)),
            monitoring={"mon": UNREACHABLE},
            agents={name: obliging(control, name) for name in ("cpe3", "cpe4")},
        )
        hosts["map_servers"]["hosts"]["ms2"] = UNREACHABLE
        played = control.play(hosts, "deploy", "--limit", "ms2,gw1,gw2,mon,cpe3,cpe4")
        assert sorted(worked(played, "Join with the invitation")) == ["cpe3", "cpe4"], played.output
        steps = worked(played, "keeping its tunnels", "is registered or suspended")
        assert steps in (["cpe3", "cpe3", "cpe4", "cpe4"], ["cpe4", "cpe4", "cpe3", "cpe3"])
        assert played.code == 4
        reasons = left_out(played)
        assert sorted(reasons) == ["gw1", "gw2", "mon", "ms2"]
        assert reasons["mon"].startswith("was unreachable")
        assert reasons["gw2"] == f'failed at "Inspect the machine": {refusal["msg"]}'

    def test_keys_are_rotated_after_a_dead_and_a_failing_batch(self, control: ControlHost) -> None:
        lie = {"failed": True, "msg": "no\n  a3 \x1b[2Jfailed"}
        failing = fake_host(control.directory / "a2", modules=(), result=lie)
        agents = {"a1": UNREACHABLE, "a2": failing, "a3": obliging(control, "a3")}
        played = control.play(inventory(control, agents=agents), "rotate_keys")
        assert worked(played, "Rotate the data key") == ["a3"], played.output
        assert sorted(left_out(played)) == ["a1", "a2"]
        assert "\x1b" not in left_out(played)["a2"]

    @pytest.mark.parametrize("fault", ["ill", *drill("cut off")])
    def test_a_bad_release_stops_at_the_first_batch_with_a_living_agent(
        self, control: ControlHost, fault: str
    ) -> None:
        agents = dict.fromkeys(("a1", "a2", "a3"), UNREACHABLE)
        agents |= {name: upgradable(control, name, "well", fault) for name in ("a4", "a5", "a6")}
        hosts = inventory(control, agents=agents)
        played = control.play(hosts, "upgrade", "--tags=agents", "-e", "agent_batch=2")
        assert upgraded(control) == ["a4", "a5"], played.output
        assert played.code != 0
        assert list(left_out(played)) == ["a1", "a2", "a3", "a4", "a5"]
        assert "The run has stopped" in played.output

    @pytest.mark.drill
    @pytest.mark.parametrize(
        ("fault", "reason"), [("ill", "is not registered"), ("garbled", "does not tell its state")]
    )
    def test_a_repeated_upgrade_stops_at_the_same_agent(
        self, control: ControlHost, fault: str, reason: str
    ) -> None:
        agents = {name: upgradable(control, name, "well", fault) for name in ("a1", "a2")}
        (control.directory / "a1/upgraded").touch()
        played = control.play(inventory(control, agents=agents), "upgrade", "--tags=agents")
        assert upgraded(control) == ["a1"], played.output
        assert f"a1 {reason}" in left_out(played)["a1"]

    @pytest.mark.drill
    def test_no_faulty_machine_keeps_a_rollback_from_the_others(self, control: ControlHost) -> None:
        """The gateway and a1 have the release already. It cures a3, but not a2."""
        states = {"gw1": "ill", "a1": "ill", "a2": "ill", "a3": "well"}
        agents = {name: upgradable(control, name, "ill", state) for name, state in states.items()}
        for name in ("gw1", "a1"):
            (control.directory / name / "upgraded").touch()
        state = control.directory / "gw1/after"
        state.write_text(json.dumps(json.loads(state.read_text()) | {"files": ["tenants.key"]}))
        gateway = agents.pop("gw1") | {"shared_gateway_seat": 1}
        hosts = inventory(control, shared_gateways={"gw1": gateway}, agents=agents)
        played = control.play(hosts, "rollback", "--skip-tags=servers")
        assert "a3" in upgraded(control), played.output
        assert list(left_out(played)) == ["a1", "a2"]

    @pytest.mark.drill
    def test_an_agent_that_has_the_release_already_does_not_vouch_for_it(
        self, control: ControlHost
    ) -> None:
        agents = {"a1": upgradable(control, "a1", "well", "well")}
        agents |= {name: upgradable(control, name, "ill", "ill") for name in ("a2", "a3")}
        (control.directory / "a1/upgraded").touch()
        played = control.play(inventory(control, agents=agents), "upgrade", "--tags=agents")
        assert upgraded(control) == ["a1", "a2"], played.output

    @pytest.mark.drill
    def test_an_upgrade_stops_when_it_cuts_off_an_agent_that_was_faulty_before(
        self, control: ControlHost
    ) -> None:
        agents = {"a1": upgradable(control, "a1", "well", "well")}
        agents |= {name: upgradable(control, name, "ill", "cut off") for name in ("a2", "a3")}
        played = control.play(inventory(control, agents=agents), "upgrade", "--tags=agents")
        # Ansible runs the batches of faulty agents in the order in which its workers include them.
        assert upgraded(control) in (["a1", "a2"], ["a1", "a3"]), played.output
        cut_off = upgraded(control)[1]
        [spared] = {"a2", "a3"} - {cut_off}
        assert f"{cut_off} became unreachable" in left_out(played)[spared]

    @pytest.mark.drill
    def test_an_agent_that_was_faulty_before_does_not_stop_an_upgrade(
        self, control: ControlHost
    ) -> None:
        states = {"a1": "ill", "a2": "well"}
        agents = {name: upgradable(control, name, state, state) for name, state in states.items()}
        played = control.play(inventory(control, agents=agents), "upgrade", "--tags=agents")
        assert upgraded(control) == ["a1", "a2"], played.output
        assert list(left_out(played)) == ["a1"]
        assert played.code == 2

    def test_an_unreachable_server_stops_an_upgrade(self, control: ControlHost) -> None:
        servers = {"ms3": obliging(control, "ms3"), "ms2": UNREACHABLE}
        agents = {"a1": upgradable(control, "a1", "well", "well")}
        played = control.play(inventory(control, map_servers=servers, agents=agents), "upgrade")
        assert upgraded(control) == [], played.output
        assert list(left_out(played)) == ["ms2"], played.output

    @pytest.mark.drill
    def test_the_last_machine_of_a_pair_is_upgraded_only_on_request(
        self, control: ControlHost
    ) -> None:
        hosts = inventory(
            control,
            shared_gateways=pair(UNREACHABLE, obliging(control, "gw2")),
            agents={"a1": upgradable(control, "a1", "well", "well")},
        )
        played = control.play(hosts, "upgrade", "--skip-tags=servers")
        assert worked(played, "Install the release") == ["a1"], played.output
        assert "--limit gw2" in left_out(played)["gw2"]
        played = control.play(hosts, "upgrade", "--limit=gw2")
        assert worked(played, "Install the release") == ["gw2"], played.output

    def test_a_deployment_does_not_restart_the_last_machine_of_a_pair(
        self, control: ControlHost
    ) -> None:
        hosts = inventory(control, shared_gateways=pair(UNREACHABLE, obliging(control, "gw2")))
        played = control.play_tasks(hosts, "shared_gateways", role_tasks("shared_gateway", "run"))
        assert "gw2 was not restarted, because gw1 could not take over" in played.output
        assert "Enable the tenants" not in played.output
