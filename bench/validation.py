"""The workstation's CPU time for ``wgmap.rollout.validate``, with up to 500 routers."""

import json
import os
import resource
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from bench.runner import ROOT, Benchmark, Run
from bench.samples import Sample, Target
from wgmap_chaos.lab.errors import LabError

COLLECTION = ROOT / "deploy/ansible"
PLAYBOOK = ROOT / ".venv-rollout/bin/ansible-playbook"


def inventory(routers: int) -> dict[str, Any]:
    """Return an inventory with three servers, and routers that each have a tenant of their own."""
    servers = {f"ms{number}": {"ansible_host": f"192.0.2.{number}"} for number in (1, 2, 3)}
    agents = {
        f"cpe{number}": {
            "ansible_host": f"cpe{number}.example.net",
            "agent_tenant": f"customer{number}",
            "agent_overlay": ["10.20.0.0/16"],
            "agent_prefixes": ["10.20.0.1/32", "10.20.50.0/24"],
        }
        for number in range(routers)
    }
    groups = {
        "map_servers": {"hosts": servers},
        "monitoring": {"hosts": {"mon": {"ansible_host": "192.0.2.20"}}},
        "agents": {"hosts": agents},
    }
    return {"all": {"vars": {"common_overlay": ["10.66.0.0/16"]}, "children": groups}}


def validate(directory: Path) -> float:
    """Validate a directory's inventory, and return the CPU seconds of Ansible and its children.

    Raises LabError.
    """
    places = {"ANSIBLE_COLLECTIONS_PATH": str(directory), "ANSIBLE_HOME": str(directory / "home")}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(
        [PLAYBOOK, "wgmap.rollout.validate"],
        cwd=directory,
        env=os.environ | places,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode != 0:
        raise LabError(f"the validation has failed: {done.stdout}{done.stderr}")
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def measure(run: Run) -> Iterator[Sample]:
    """Validate inventories of growing size, with the settings of the deployment guide."""
    if not PLAYBOOK.exists():
        raise LabError("this case needs Ansible; run scripts/setup.sh rollout")
    with run.directory() as directory:
        shutil.copy(COLLECTION / "ansible.example.cfg", directory / "ansible.cfg")
        namespace = directory / "ansible_collections/wgmap"
        namespace.mkdir(parents=True)
        (namespace / "rollout").symlink_to(COLLECTION)
        for routers in run.size((10, 100, 500), short=(2,)):
            (directory / "inventory.yml").write_text(json.dumps(inventory(routers)))
            yield Sample(str(routers), "CPU time", validate(directory), "s")


BENCHMARK = Benchmark(
    "Ansible's validation of an inventory with up to 500 routers",
    cases={"routers": measure},
    targets=[Target("routers/500", "routers/100", "CPU time", max_ratio=6)],
)
