"""The playbooks take a shared gateway from release 0.3 and back: the order, and when they stop."""

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest

from support.ansible_plugins import load, run_module
from support.processes.ansible import (
    MACHINE,
    ControlHost,
    Done,
    fake_host,
    needs_ansible,
    role_tasks,
    write_script,
)
from wgmap.protocol.shared_gateways import LOW_SLOTS

pytestmark = [pytest.mark.slow, needs_ansible]
OLD = "0.3.0"
NEW = "0.4.0"
PATCHED = "0.4.1"
# The Python of a machine. It answers for all modules but `serving`, which runs with the status.
PYTHON = """#!/usr/bin/python3
import json, subprocess, sys
from pathlib import Path

here = Path(__file__).parent
file = here.parent / "pair.json"
pair = json.loads(file.read_text())
own = pair["machines"][here.name]
module = sys.stdin.read() if sys.argv[1:] == [] else ""
tenants = [
    {"name": name, "slot": slot, "problem": "broken" * (name in own["broken"].get(own["has"], ""))}
    for name, slot in pair["slots"].items()
]
is_active = pair["active"] == here.name
status = json.dumps({"has_address": is_active, "problems": [], "tenants": tenants})
result = pair["machine"] | {"rc": 0, "stdout": status, "changed": True}
result["packages"]["wgmap-agent"] = own["has"] + "-1"

def record(event):
    pair["events"].append(event)
    file.write_text(json.dumps(pair))

if sys.argv[1:]:
    sys.exit(print(status))
if ".modules.serving'" in module:
    done = subprocess.run(["/usr/bin/python3"], input=module, text=True, env={"PATH": str(here)})
    sys.exit(done.returncode)
if ".modules.unit'" in module and "wgmap-tenants-vrrp" in module:
    [pair["active"]] = set(pair["machines"]) - {here.name}
    record("failover")
if ".modules.packages'" in module and '"state"' not in module and own["has"] != pair["wanted"]:
    own["has"] = pair["wanted"]
    record(here.name)
if ".modules.copy'" in module and "tenants.toml.upgrade" in module:
    record("setting for " + here.name)
print(json.dumps(result))
"""


class Pair:
    """Two fake machines with two tenants. gw1 comes first in the inventory, and has the address."""

    def __init__(self, control: ControlHost, release: str) -> None:
        self._control = control
        self._file = control.directory / "pair.json"
        offers = {"wgmap-agent": [f"{each}-1" for each in (OLD, NEW, PATCHED)]}
        files = ["tenants.key", "tenants-keepalived.conf"]
        self.state: dict[str, Any] = {
            "machine": MACHINE | {"stat": {"exists": False}, "versions": offers, "files": files},
            # "broken" names the tenant that a machine does not serve, by release.
            "machines": {name: {"has": release, "broken": {}} for name in ("gw1", "gw2")},
            "slots": {"acme": 0, "bolt": LOW_SLOTS - 1},
            "active": "gw1",
        }
        self.variables: dict[str, Any] = {
            "common_overlay": ["10.66.0.0/16"],
            "common_repository": "https://apt.example.net",
            "common_repository_key": __file__,
            "shared_gateway_address": "192.0.2.100",
            "shared_gateway_ready_timeout_s": 1,
        }

    def play(self, name: str, release: str) -> Done:
        """Bring the pair to a release; ``events`` then has what this run has done, in order."""
        hosts = {}
        for seat, machine in enumerate(self.state["machines"], 1):
            directory = self._control.directory / machine
            hosts[machine] = fake_host(directory) | {"shared_gateway_seat": seat}
            write_script(directory / "python", PYTHON)
            write_script(directory / "wgmap-agent", PYTHON)
        inventory = {
            "all": {"vars": self.variables | {"common_version": release}},
            "map_servers": {"hosts": {"ms1": fake_host(self._control.directory / "ms1")}},
            "shared_gateways": {"hosts": hosts},
        }
        self._file.write_text(json.dumps(self.state | {"wanted": release, "events": []}))
        played = self._control.play(inventory, name, "--tags=shared_gateways")
        self.state = json.loads(self._file.read_text())
        return played

    @property
    def events(self) -> list[str]:
        return list(self.state["events"])


@pytest.mark.parametrize(
    ("playbook", "former", "release", "events"),
    [
        ("upgrade", OLD, NEW, ["setting for gw2", "gw2", "setting for gw1", "failover", "gw1"]),
        ("rollback", NEW, OLD, ["gw2", "failover", "gw1"]),
        ("upgrade", NEW, PATCHED, ["gw2", "gw1"]),
    ],
)
def test_the_standby_comes_first_and_only_release_0_3_costs_a_failover(
    control: ControlHost, playbook: str, former: str, release: str, events: list[str]
) -> None:
    pair = Pair(control, former)
    pair.variables["shared_gateway_tenants_per_worker"] = 1
    played = pair.play(playbook, release)
    assert (played.code, pair.events) == (0, events), played.output


def test_a_standby_that_loses_a_tenant_stops_each_run_before_the_failover(
    control: ControlHost,
) -> None:
    pair = Pair(control, OLD)
    pair.state["machines"]["gw2"]["broken"] = {NEW: "bolt"}
    for events in (["gw2"], []):
        played = pair.play("upgrade", NEW)
        assert pair.events == events, played.output
        assert "tenant bolt: broken" in played.output


def test_a_tenant_that_neither_machine_served_does_not_block_an_upgrade(
    control: ControlHost,
) -> None:
    pair = Pair(control, OLD)
    for machine in pair.state["machines"].values():
        machine["broken"] = {OLD: "bolt", NEW: "bolt"}
    played = pair.play("upgrade", NEW)
    assert (played.code, pair.events) == (0, ["gw2", "failover", "gw1"]), played.output


def test_an_address_that_other_software_moves_is_left_to_the_operator(control: ControlHost) -> None:
    pair = Pair(control, OLD)
    pair.state["machine"]["files"].remove("tenants-keepalived.conf")
    assert "Move 192.0.2.100 to gw2" in pair.play("upgrade", NEW).output
    assert pair.events == ["gw2"]
    pair.state["active"] = "gw2"
    assert pair.play("upgrade", NEW).code == 0
    assert pair.events == ["gw1"]


def test_a_pair_with_a_high_slot_is_not_rolled_back(control: ControlHost) -> None:
    pair = Pair(control, NEW)
    pair.state["slots"]["bolt"] = LOW_SLOTS
    assert "gw1 serves a slot above 999" in pair.play("rollback", OLD).output
    assert pair.events == []


@pytest.mark.parametrize("tasks", ["revive", "check_upgrade"])
def test_the_servers_of_a_cluster_with_a_newer_format_are_not_rolled_back(
    control: ControlHost, tasks: str
) -> None:
    def server(name: str, release: str, **keys: int) -> dict[str, Any]:
        row = {"name": name, "state": "leader", "applied_index": 1, "authoritative": True}
        status = json.dumps({"leader": name, "servers": [row | {"version": NEW}]} | keys)
        host = fake_host(control.directory / name, programs={"wgmap": f"echo '{status}'"})
        return host | {"common_version": release, "common_machine": MACHINE}

    hosts = {
        "refused": server("refused", OLD, format_version=2),
        "plain": server("plain", OLD, format_version=1),
        "old": server("old", OLD),
        "upgraded": server("upgraded", PATCHED, format_version=2),
    }
    inventory = {"map_servers": {"hosts": hosts, "vars": {"common_overlay": ["10.66.0.0/16"]}}}
    played = control.play_tasks(inventory, "map_servers", role_tasks("map_server", tasks))
    assert "fatal: [refused]" in played.output
    assert "such as a slot above 999" in played.output
    assert played.output.count("failed=1") == 1, played.output


def test_the_number_of_tenants_per_worker_is_written_only_if_set_and_never_for_release_0_3(
    tmp_path: Path, control: ControlHost
) -> None:
    cases = {"set": (NEW, "1", 1), "unset": (NEW, 0, None), "old": (OLD, 1, None)}
    hosts = {
        name: fake_host(tmp_path / name)
        | {
            "common_machine": MACHINE | {"packages": {"wgmap-agent": f"{release}-1"}},
            "shared_gateway_tenants_per_worker": value,
            "shared_gateway_address": f"192.0.2.{number}",
        }
        for number, (name, (release, value, _)) in enumerate(cases.items(), 1)
    }
    save = {
        "content": "{{ shared_gateway_file_parts | to_json }}",
        "dest": f"{tmp_path}/{{{{ inventory_hostname }}}}.json",
    }
    on_control_host = {"ansible_python_interpreter": "{{ ansible_playbook_python }}"}
    tasks = [
        *role_tasks("shared_gateway", "status"),  # for the role's variables
        {"ansible.builtin.copy": save, "vars": on_control_host},
    ]
    inventory = {
        "all": {"vars": {"common_overlay": ["10.66.0.0/16"], "shared_gateway_seat": 1}},
        "map_servers": {"hosts": {"ms1": {}}},
        "shared_gateways": {"hosts": hosts},
    }
    played = control.play_tasks(inventory, "shared_gateways", tasks)
    assert played.code == 0, played.output

    for name, (_, _, expected) in cases.items():
        path = tmp_path / f"{name}.toml"
        parts = json.loads((tmp_path / f"{name}.json").read_text())
        options: dict[str, Any] = {"validate": ["true"], "group": None, "overwrite": False}
        run_module(load("modules", "settings"), path=str(path), settings=parts, **options)
        assert tomllib.loads(path.read_text()).get("tenants_per_worker") == expected
