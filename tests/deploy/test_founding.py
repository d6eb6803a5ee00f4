"""A cluster is founded only if every server of the inventory is known to be empty."""

from pathlib import Path

import pytest

from support.processes.ansible import UNREACHABLE, ControlHost, fake_host, needs_ansible, role_tasks

pytestmark = [pytest.mark.slow, needs_ansible]


@pytest.mark.parametrize("limit", ["all", "ms1"])
@pytest.mark.parametrize("third", ["empty", "member", "off"])
def test_a_cluster_is_created_only_if_all_servers_are_known_to_be_empty(
    tmp_path: Path, control: ControlHost, third: str, limit: str
) -> None:
    calls = tmp_path / "calls"
    record = tmp_path / "deployed.json"
    calls.touch()
    record.touch()
    hosts = {
        name: fake_host(
            tmp_path / name,
            programs={"wgmap-server": f'echo "{name}: $*" >> {calls}'},
            result={
                "server": {"is_member": name == "ms3" and third == "member"},
                "stat": {"exists": False},
            },
        )
        for name in ("ms1", "ms2", "ms3")
    }
    if third == "off":
        hosts["ms3"] = UNREACHABLE
    tasks = role_tasks("map_server", "found")
    played = control.play_tasks({"map_servers": {"hosts": hosts}}, "all", tasks, "--limit", limit)
    founded = ["ms1: init"] if third == "empty" else []
    assert calls.read_text().splitlines() == founded, played.output
    assert record.exists() == (third != "empty"), "only a new cluster forgets what was deployed"
    assert ("ms3 did not answer" in played.output) == (third == "off")
    assert (played.code == 0) == (third != "off"), played.output
