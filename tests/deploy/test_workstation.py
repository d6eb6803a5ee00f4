"""The operator's files: they stay secret, and a workstation that lacks one invents nothing."""

import base64
import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from support.processes.ansible import (
    MACHINE,
    REPOSITORY,
    UNREACHABLE,
    ControlHost,
    Done,
    fake_host,
    joined,
    needs_ansible,
    real_server,
    role_tasks,
)
from support.processes.ui_cluster import ui_server
from wgmap.cli.api_client import Client
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.listeners import self_signed

pytestmark = [pytest.mark.slow, needs_ansible]
COMMON = {"vars": {"common_overlay": ["10.66.0.0/16", "fd66::/64"], "common_firewall": False}}
KEY = PrivateKey.generate()
EDGE = {"name": "edge", "address": "192.0.2.100", "key": str(KEY.public), "seats": []}
# What a fake host answers to the modules that it does not run.
ANSWER = MACHINE | {"stat": {"exists": False}}


def certificate(name: str) -> str:
    return self_signed.make(name, ["192.0.2.1"]).certificate.decode()


def server(directory: Path, *gateways: dict[str, str], **settings: Any) -> dict[str, Any]:
    """Return a member of a cluster with these gateways. It logs its commands to ``asked``."""
    wgmap = f"""echo "$*" >> {directory.parent}/asked
case "$*" in
*"gateway list") echo '{json.dumps(gateways)}' ;;
*list) echo '[]' ;;
esac"""
    state = {
        "settings": {"server": {"name": directory.name}, **settings},
        "is_member": True,
        "certificate": certificate(directory.name),
    }
    return fake_host(directory, programs={"wgmap": wgmap}, result=ANSWER | {"server": state})


def gateway_inventory(directory: Path, *known: dict[str, Any], **answer: Any) -> dict[str, Any]:
    """Return an inventory with a gateway's machine, and two servers of which the first is off."""
    machine = fake_host(directory / "gw1", modules=(), result=ANSWER | answer)
    return {
        "all": COMMON,
        "map_servers": {"hosts": {"ms1": UNREACHABLE, "ms2": server(directory / "ms2", *known)}},
        "shared_gateways": {
            "vars": {"shared_gateway_address": EDGE["address"], "shared_gateway_seat": 1},
            "hosts": {"gw1": machine},
        },
    }


def install_gateway(control: ControlHost, inventory: dict[str, Any], *arguments: str) -> Done:
    show = {"ansible.builtin.debug": {"var": "shared_gateway_certificates"}}
    tasks = [*role_tasks("shared_gateway", "main"), show]
    return control.play_tasks(inventory, "shared_gateways", tasks, "--limit=gw1", *arguments)


def test_no_key_beside_the_inventory_is_printed_with_an_inventory_directory(
    tmp_path: Path, control: ControlHost
) -> None:
    (tmp_path / "ansible.cfg").write_text("[defaults]\ninject_facts_as_vars = false\n")
    prod = tmp_path / "prod"
    prod.mkdir()
    (prod / "inventory.yml").write_text(json.dumps(gateway_inventory(tmp_path)))
    (prod / "edge.key").write_text(KEY.encode())
    playbooks = "wgmap.rollout.validate", "wgmap.rollout.facts"
    played = control.run("ansible-playbook", "-i", "prod", *playbooks, "-v")
    assert played.code == 0, played.output
    assert KEY.encode().rstrip("=") not in played.output
    assert "Ansible parses" in played.output


def test_new_files_are_hidden_from_ansible_and_git_also_with_two_inventories(
    tmp_path: Path, control: ControlHost
) -> None:
    (tmp_path / "ansible.cfg").write_text("[defaults]\ninject_facts_as_vars = false\n")
    inventory = gateway_inventory(tmp_path)
    repository = tmp_path / "repository"
    for name, group in (("edge", "shared_gateways"), ("prod", "map_servers")):
        (repository / name).mkdir(parents=True)
        part = {"all": COMMON, group: inventory[group]}
        (repository / name / "hosts.yml").write_text(json.dumps(part))
    tasks = role_tasks("common", "facts") + role_tasks("shared_gateway", "main")
    tasks += role_tasks("map_server", "publish")
    book = [{"hosts": "gw1", "gather_facts": False, "tasks": tasks}]
    (tmp_path / "book.yml").write_text(json.dumps(book))
    sources = "-i", "repository/edge", "-i", "repository/prod"

    played = control.run("ansible-playbook", *sources, "book.yml", "-vvv", "--diff")

    assert played.code == 0, played.output
    hidden = repository / "prod/.wgmap"
    key = PrivateKey.parse((hidden / "edge.key").read_text())
    assert f"--key={key.public}" in (tmp_path / "asked").read_text()
    assert (hidden / "api.crt").read_text().startswith("# ms2\n")
    listed = control.run("ansible-inventory", *sources, "--list")
    assert key.encode().rstrip("=") not in played.output + listed.output
    git = "git", "-C", str(repository)
    subprocess.run([*git, "init", "--quiet"], check=True)
    offered = subprocess.check_output([*git, "ls-files", "--others", "--exclude-standard"])
    assert offered.split() == [b"edge/hosts.yml", b"prod/hosts.yml"]


@pytest.mark.parametrize("arguments", [(), ("--check",)], ids=["deploy", "check"])
def test_a_missing_gateway_key_is_named_before_any_change_and_is_not_made(
    tmp_path: Path, control: ControlHost, arguments: tuple[str, ...]
) -> None:
    played = install_gateway(control, gateway_inventory(tmp_path, EDGE), *arguments)
    assert f"{tmp_path}/.wgmap/edge.key is missing" in played.output
    assert played.code == 2
    assert "Write the configuration" not in played.output
    assert not list(tmp_path.glob("edge.key")) + list(tmp_path.glob(".wgmap/edge.key"))


@pytest.mark.drill
def test_a_wrong_gateway_key_is_named_before_any_change(
    tmp_path: Path, control: ControlHost
) -> None:
    (tmp_path / "edge.key").write_text(PrivateKey.generate().encode())
    played = install_gateway(control, gateway_inventory(tmp_path, EDGE))
    assert f"{tmp_path}/edge.key is not the key of the gateway edge" in played.output
    assert "Write the configuration" not in played.output


@pytest.mark.drill
def test_check_mode_makes_no_first_key(tmp_path: Path, control: ControlHost) -> None:
    played = install_gateway(control, gateway_inventory(tmp_path), "--check")
    assert played.code == 0, played.output
    assert not (tmp_path / ".wgmap").exists()


@pytest.mark.drill
def test_a_colleague_with_a_vaulted_key_and_stale_certificates_undoes_nothing(
    tmp_path: Path, control: ControlHost
) -> None:
    """The files lie beside the inventory. The machine has the certificate of ms1, which is off."""
    (tmp_path / "edge.key").write_text(KEY.encode())
    (tmp_path / "password").write_text("secret")
    vault = "--vault-password-file=password"
    assert control.run("ansible-vault", "encrypt", vault, "edge.key").code == 0
    stale, kept = certificate("stale"), certificate("ms1")
    (tmp_path / "api.crt").write_text(f"# ms1\n{stale}# ms2\n{stale}")
    content = base64.b64encode(f"# ms1\n{kept}".encode()).decode()
    inventory = gateway_inventory(tmp_path, EDGE, files=["tenants.crt"], content=content)

    played = install_gateway(control, inventory, vault)

    assert played.code == 0, played.output
    told = json.loads((tmp_path / "ms2/python.json").read_text())["server"]["certificate"]
    assert json.dumps(f"# ms1\n{kept}# ms2\n{told}") in played.output
    assert "gateway add" not in (tmp_path / "asked").read_text()


@pytest.mark.parametrize("has_other_key", [False, True])
def test_a_new_server_gets_the_clusters_backup_key_and_no_other(
    tmp_path: Path, control: ControlHost, has_other_key: bool
) -> None:
    if has_other_key:
        (tmp_path / "backup.key").write_text(PrivateKey.generate().encode())
    hosts = {
        "ms1": UNREACHABLE,
        "ms2": server(tmp_path / "ms2", backup={"encrypt_to": str(KEY.public)}),
        "ms3": fake_host(tmp_path / "ms3", modules=(), result=MACHINE),
    }
    show = {"ansible.builtin.debug": {"var": "map_server_backup_public_key"}}
    tasks = [*role_tasks("map_server", "own_machine", "backup_key"), show]
    inventory = {"all": COMMON, "map_servers": {"hosts": hosts}}
    played = control.play_tasks(inventory, "all", tasks, "--limit=ms3")
    assert (f"another key than {tmp_path}/backup.key" in played.output) == has_other_key
    is_inherited = f'"map_server_backup_public_key": "{KEY.public}"' in played.output
    assert is_inherited != has_other_key, played.output


@pytest.mark.parametrize(
    ("is_member", "message"),
    [(False, '"map_server_backup_public_key": "ours"'), (True, "to different keys")],
    ids=["stranger", "member"],
)
def test_no_single_machine_chooses_a_new_servers_backup_key(
    tmp_path: Path, control: ControlHost, is_member: bool, message: str
) -> None:
    state = {"is_member": is_member, "settings": {"backup": {"encrypt_to": "theirs"}}}
    hosts = {
        "ms1": fake_host(tmp_path / "ms1", modules=(), result=MACHINE | {"server": state}),
        "ms2": server(tmp_path / "ms2", backup={"encrypt_to": "ours"}),
        "ms3": fake_host(tmp_path / "ms3", modules=(), result=MACHINE),
    }
    show = {"ansible.builtin.debug": {"var": "map_server_backup_public_key"}}
    tasks = [*role_tasks("map_server", "own_machine", "backup_key"), show]
    inventory = {"all": COMMON, "map_servers": {"hosts": hosts}}
    played = control.play_tasks(inventory, "all", tasks, "--limit=ms3")
    assert message in played.output
    assert (played.code != 0) == is_member


@pytest.mark.parametrize(
    ("key", "message"),
    [("", "backup.key is missing"), (KEY.encode(), "is not the key of")],
    ids=["missing", "wrong"],
)
def test_a_restore_without_the_right_key_contacts_no_server(
    tmp_path: Path, control: ControlHost, key: str, message: str
) -> None:
    (tmp_path / ".wgmap/backups").mkdir(parents=True)
    backup = REPOSITORY / "tests/formats/0.4/encrypted.backup"
    shutil.copy(backup, tmp_path / ".wgmap/backups/ms1.wgmap")
    if key:
        (tmp_path / ".wgmap/backup.key").write_text(key)
    inventory = {"all": COMMON, "map_servers": {"hosts": {"ms1": UNREACHABLE}}}
    played = control.play(inventory, "restore")
    assert message in played.output
    assert "UNREACHABLE" not in played.output


@pytest.mark.drill
def test_colleagues_who_deploy_in_turn_are_told_of_no_manual_change(tmp_path: Path) -> None:
    socket_path = tmp_path / "admin.sock"
    client = Client(socket_path)
    ms1 = real_server(tmp_path / "ms1", socket_path, "slurp", "stat", "copy", "file")
    tasks = role_tasks("agent", "main", "servers", "compare", "enrol")
    alice, bob = ControlHost(tmp_path / "alice"), ControlHost(tmp_path / "bob")
    for colleague in (alice, bob):
        colleague.directory.mkdir()
        colleague.make()
    with ui_server(socket_path, 5):
        answer = joined(client.get("/v1/peers/cpe-berlin-01")["control_key"])
        agent = fake_host(tmp_path / "agent", modules=(), result=answer)
        for colleague, tag in ((alice, "first"), (bob, "second"), (alice, "third")):
            inventory = {
                "all": COMMON,
                "map_servers": {"hosts": {"ms1": ms1}},
                "agents": {"hosts": {"cpe-berlin-01": agent | {"agent_tags": [tag]}}},
            }
            variables = {
                "agent_record_on_server": str(tmp_path / "ms1/deployed.json"),
                "common_overwrite": tag == "first",  # The peer has joined without a deployment.
            }
            played = colleague.play_tasks(inventory, "agents", tasks, "-e", json.dumps(variables))
            assert played.code == 0, played.output
            assert client.get("/v1/peers/cpe-berlin-01")["tags"] == [tag]
