"""``agent_policy`` is checked first, shown with --check, and applied once, after the tags.

The server's ``wgmap`` is the real one, in front of an in-memory cluster. The agents run no module.
"""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.processes.ansible import (
    ControlHost,
    Done,
    fake_host,
    joined,
    needs_ansible,
    real_server,
    role_tasks,
)
from support.processes.ui_cluster import UiServer, ui_server
from wgmap.cli.api_client import Client

pytestmark = [pytest.mark.drill, needs_ansible]
# Ansible must neither expand the comment nor strip the empty line.
POLICY = '# {{ 1 + 1 }} $HOME\n[rules.office]\nfrom = ["cpe"]\nto = ["*"]\nports = ["tcp/22"]\n\n'
FIRST_RUN = ("-e", "common_overwrite=true")  # The peer has joined without a deployment.


@pytest.fixture
def server(tmp_path: Path) -> Iterator[UiServer]:
    (tmp_path / "policy.toml").write_text(POLICY)
    with ui_server(tmp_path / "admin.sock", 5) as server:
        yield server


def enrol(control: ControlHost, *arguments: str, code: int = 0, **agents: dict[str, Any]) -> Done:
    """Run the tasks that change the cluster, for these agents and for one that needs a tag."""
    directory = control.directory
    peer = Client(directory / "admin.sock").get("/v1/peers/cpe-berlin-01")
    shared = fake_host(directory / "agent", modules=(), result=joined(peer["control_key"]))
    inventory = {
        "all": {"vars": {"common_overlay": ["10.66.0.0/16", "fd66::/64"]}},  # as in the cluster
        "map_servers": {"hosts": {"ms1": real_server(directory / "ms1", directory / "admin.sock")}},
        "agents": {
            "vars": shared | {"agent_policy": str(directory / "policy.toml")},
            "hosts": {"cpe-berlin-01": {"agent_tags": ["cpe"]}, **agents},
        },
    }
    tasks = role_tasks("agent", "main", "servers", "compare", "enrol")
    played = control.play_tasks(inventory, "agents", tasks, *arguments)
    assert played.code == code, played.output
    return played


@pytest.mark.usefixtures("server")
def test_an_invalid_policy_file_ends_the_run_before_any_change(
    control: ControlHost, tmp_path: Path
) -> None:
    (tmp_path / "policy.toml").write_text(POLICY.replace("tcp/22", "tcp/0"))
    client = Client(tmp_path / "admin.sock")
    audit = client.get("/v1/audit")
    played = enrol(control, code=2)
    assert "rule office (line 5)" in played.output, played.output
    assert client.get("/v1/audit") == audit


@pytest.mark.usefixtures("server")
def test_check_mode_only_shows_the_differences(control: ControlHost, tmp_path: Path) -> None:
    client = Client(tmp_path / "admin.sock")
    audit = client.get("/v1/audit")
    played = enrol(control, "--check", *FIRST_RUN, cpe1={"agent_tenant": "acme"})
    assert "added: office" in played.output, played.output
    assert "the tenant is new" in played.output
    assert client.get("/v1/audit") == audit
    assert not (tmp_path / ".wgmap").exists()


def test_a_policy_is_applied_once_and_its_manual_removal_is_not_undone(
    control: ControlHost, server: UiServer, tmp_path: Path
) -> None:
    client = Client(tmp_path / "admin.sock")
    known = len(client.get("/v1/audit"))
    server.do("lose ms3")
    assert "not yet confirmed by ms3" in enrol(control, *FIRST_RUN).output
    assert client.get("/v1/policy")["text"] == POLICY
    subjects = [row["subject"] for row in client.get("/v1/audit")[known:]]
    assert subjects == ["cpe-berlin-01", "default"], "first the tags, and then the policy"
    assert "changed=0" in enrol(control).output

    remove = [f"{tmp_path}/ms1/bin/wgmap", "policy", "remove", "--yes"]
    assert subprocess.run(remove, check=False).returncode in {0, 3}  # 3: without ms3
    assert "agent_policy: the policy of tenant default has none" in enrol(control, code=2).output
