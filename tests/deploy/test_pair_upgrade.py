"""The playbooks take a shared gateway to this release and back: the order, and when they stop."""

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest

from rollout import previous_release
from support.ansible_plugins import load, run_module
from support.lanes import drill
from support.processes.ansible import (
    MACHINE,
    ControlHost,
    Done,
    fake_host,
    needs_ansible,
    role_tasks,
    write_script,
)
from wgmap import __version__

pytestmark = [pytest.mark.slow, needs_ansible]
OLD = previous_release.VERSION
NEW = __version__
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
print(json.dumps(result))
"""


class Pair:
    """Two fake machines with two tenants. gw1 comes first in the inventory, and has the address."""

    def __init__(self, control: ControlHost, release: str) -> None:
        self._control = control
        self._file = control.directory / "pair.json"
        offers = {"wgmap-agent": [f"{each}-1" for each in (OLD, NEW)]}
        files = ["tenants.key", "tenants-keepalived.conf"]
        self.state: dict[str, Any] = {
            "machine": MACHINE | {"stat": {"exists": False}, "versions": offers, "files": files},
            # "broken" names the tenant that a machine does not serve, by release.
            "machines": {name: {"has": release, "broken": {}} for name in ("gw1", "gw2")},
            "slots": {"acme": 0, "bolt": 1},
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
    ("playbook", "former", "release"), [("upgrade", OLD, NEW), *drill(("rollback", NEW, OLD))]
)
def test_the_standby_comes_first_and_the_address_stays(
    control: ControlHost, playbook: str, former: str, release: str
) -> None:
    pair = Pair(control, former)
    played = pair.play(playbook, release)
    assert (played.code, pair.events) == (0, ["gw2", "gw1"]), played.output


@pytest.mark.drill
def test_a_standby_that_loses_a_tenant_stops_each_run_before_the_active_machine(
    control: ControlHost,
) -> None:
    pair = Pair(control, OLD)
    pair.state["machines"]["gw2"]["broken"] = {NEW: "bolt"}
    for events in (["gw2"], []):
        played = pair.play("upgrade", NEW)
        assert pair.events == events, played.output
        assert "tenant bolt: broken" in played.output


@pytest.mark.drill
def test_a_tenant_that_neither_machine_served_does_not_block_an_upgrade(
    control: ControlHost,
) -> None:
    pair = Pair(control, OLD)
    for machine in pair.state["machines"].values():
        machine["broken"] = {OLD: "bolt", NEW: "bolt"}
    played = pair.play("upgrade", NEW)
    assert (played.code, pair.events) == (0, ["gw2", "gw1"]), played.output


@pytest.mark.drill
def test_the_number_of_tenants_per_worker_is_written_only_if_set(
    tmp_path: Path, control: ControlHost
) -> None:
    cases = {"set": ("1", 1), "largest": (100, 100), "unset": (0, None)}
    hosts = {
        name: fake_host(tmp_path / name)
        | {
            "shared_gateway_tenants_per_worker": value,
            "shared_gateway_address": f"192.0.2.{number}",
        }
        for number, (name, (value, _)) in enumerate(cases.items(), 1)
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

    for name, (_, expected) in cases.items():
        path = tmp_path / f"{name}.toml"
        parts = json.loads((tmp_path / f"{name}.json").read_text())
        options: dict[str, Any] = {"validate": ["true"], "group": None, "overwrite": False}
        run_module(load("modules", "settings"), path=str(path), settings=parts, **options)
        assert tomllib.loads(path.read_text()).get("tenants_per_worker") == expected
