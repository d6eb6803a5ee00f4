"""Each server gets the certificate that the inventory names for it, and so its own etcd user."""

import re
from pathlib import Path

import pytest
import yaml

from support.processes.ansible import ControlHost, needs_ansible, role_tasks

pytestmark = [pytest.mark.slow, needs_ansible]
PAGE = Path(__file__).parents[2] / "docs/deploy/ansible.md"


@pytest.mark.drill
def test_the_guides_variables_give_each_server_its_own_user_and_others_may_share_one(
    tmp_path: Path, control: ControlHost
) -> None:
    block = re.search(r"## Use etcd\n.*?```yaml\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
    variables = yaml.safe_load(block.replace("/path/to", str(tmp_path)))
    users = {"ms1": "ms1", "ms2": "ms2", "ms3": "shared", "ms4": "shared"}
    for name in (
        "etcd-ca.pem",
        *(f"{user}.{end}" for user in users.values() for end in ("pem", "key")),
    ):
        (tmp_path / name).write_text(name)
    shared = {
        "map_server_etcd_certificate": f"{tmp_path}/shared.pem",
        "map_server_etcd_key": f"{tmp_path}/shared.key",
    }
    variables |= {
        "common_overlay": ["10.66.0.0/16"],
        "ansible_connection": "local",
        "ansible_python_interpreter": "{{ ansible_playbook_python }}",
    }
    hosts = {"ms1": {}, "ms2": {}, "ms3": shared, "ms4": shared}
    inventory = {"map_servers": {"hosts": hosts, "vars": variables}}
    validated = control.play(inventory, "validate")
    assert validated.code == 0, validated.output

    # Check mode needs neither root nor the service's account, and reports what it would copy.
    directory = f"map_server_etcd_dir={tmp_path}/{{{{inventory_hostname}}}}"
    tasks = role_tasks("map_server", "credentials")
    played = control.play_tasks(inventory, "map_servers", tasks, "--check", "-e", directory)
    assert played.code == 0, played.output
    for host, user in users.items():
        copied = re.findall(rf"changed: \[{host}\].*'file': '{tmp_path}/(.*?)'", played.output)
        assert copied == ["etcd-ca.pem", f"{user}.pem", f"{user}.key"], played.output
