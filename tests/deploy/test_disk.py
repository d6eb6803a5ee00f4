"""An upgrade checks the free space of the state directory."""

import json
from pathlib import Path

import pytest

from support.processes.ansible import ControlHost, fake_host, needs_ansible, role_tasks

pytestmark = [pytest.mark.slow, needs_ansible]
SERVER = {"name": "full", "state": "leader", "applied_index": 1, "authoritative": True}
STATUS = json.dumps({"leader": "full", "servers": [SERVER | {"version": "1"}]})


def test_only_a_server_with_a_full_state_directory_is_refused(
    tmp_path: Path, control: ControlHost
) -> None:
    host = fake_host(tmp_path / "host", programs={"wgmap": f"echo '{STATUS}'"})
    hosts = {
        name: host | {"common_machine": {"server": {"free_mb": free_mb}}}
        for name, free_mb in (("roomy", 512), ("full", 511))
    }
    tasks = role_tasks("map_server", "check_upgrade")
    played = control.play_tasks({"map_servers": {"hosts": hosts}}, "map_servers", tasks)
    says = "full has 511 MiB left for /var/lib/wgmap, less than map_server_disk_mb (512)"
    assert says in played.output
    assert played.output.count("failed=1") == 1, played.output
