"""The packages that a deployment installs. The hosts' ``apt-get`` records its arguments."""

import json
from typing import NamedTuple

import pytest

from support.processes.ansible import MACHINE, ControlHost, fake_host, needs_ansible, role_tasks

pytestmark = [pytest.mark.slow, needs_ansible]
MACHINES = {
    "kernel": MACHINE,
    "userspace": MACHINE | {"has_wireguard": False},
    "empty": MACHINE | {"packages": {}},
    "foreign": MACHINE | {"packages": {}, "architecture": "arm64"},
}
PACKAGE = "wgmap-agent_2.0-1_{}.deb"


class Deployment(NamedTuple):
    """The output of a play, and by host the arguments of apt-get without its options."""

    output: str
    apt: dict[str, list[str]]


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    """Install release 2.0, of which the control host has the package for amd64."""
    directory = tmp_path_factory.mktemp("installing")
    control = ControlHost(directory)
    control.make()
    (directory / "dist/bookworm").mkdir(parents=True)
    (directory / "dist/bookworm" / PACKAGE.format("amd64")).touch()
    hosts = {}
    for name, machine in MACHINES.items():
        programs = {"apt-get": f'echo "$*" >> {directory}/{name}.apt', "dpkg-query": "exit 1"}
        result = {"stat": {"exists": False}}  # for the copy of the package
        host = fake_host(directory / name, programs=programs, modules=["packages"], result=result)
        hosts[name] = host | {"common_machine": machine}
    variables = {"common_package": "wgmap-agent", "common_version": "2.0"}
    inventory = {"all": {"hosts": hosts, "vars": variables}}
    played = control.play_tasks(inventory, "all", role_tasks("common", "main"))
    assert played.output.count("failed=1") == 1, played.output
    installed = {
        path.stem: [word for word in path.read_text().split() if not word.startswith("--")]
        for path in directory.glob("*.apt")
    }
    return Deployment(played.output, installed)


def test_only_a_kernel_without_wireguard_gets_wireguard_go(deployment: Deployment) -> None:
    assert deployment.apt["userspace"] == ["install", "wireguard-go"]
    assert "wireguard-go" not in deployment.apt["empty"]


def test_an_empty_machine_gets_the_package_of_its_architecture(deployment: Deployment) -> None:
    assert deployment.apt["empty"][-1] == f"/var/cache/apt/archives/{PACKAGE.format('amd64')}"


def test_a_deployment_keeps_an_installed_release_and_points_to_the_upgrade(
    deployment: Deployment,
) -> None:
    assert "kernel" not in deployment.apt
    assert "kernel keeps wgmap-agent 1; wgmap.rollout.upgrade installs 2.0" in deployment.output


def test_a_missing_package_is_named_before_apt_runs(deployment: Deployment) -> None:
    assert "foreign" not in deployment.apt
    assert "foreign needs wgmap-agent 2.0 for arm64" in deployment.output


@pytest.mark.drill
def test_an_upgrade_takes_a_rebuilt_server_package_from_the_repository_and_awaits_the_restart(
    control: ControlHost,
) -> None:
    """The release stays, so the old process would also pass the health check."""
    directory = control.directory
    server = {"name": "ms1", "state": "follower", "applied_index": 1, "authoritative": True}
    status = json.dumps({"leader": "ms2", "servers": [server | {"version": "2.0"}]})
    offered = ("2.1-1+py313.311", "2.0-1+py313.311", "2.0-1+py311")
    table = "".join(f"wgmap-server | {version} | http://apt Packages\n" for version in offered)
    programs = {
        "apt-cache": f"printf '{table}'",
        "apt-get": f'echo "apt-get $*" >> {directory}/ran',
        "dpkg-query": "printf 'installed 2.0-1+py311'",
        "timeout": f'shift; echo "$*" >> {directory}/ran',
        "wgmap": f"echo status >> {directory}/ran; echo '{status}'",
    }
    result = MACHINE | {"packages": {"wgmap-server": "2.0-1+py311"}, "stat": {"exists": False}}
    modules = ["command", "packages"]
    host = fake_host(directory / "ms1", programs=programs, modules=modules, result=result)
    (directory / "wgmap.asc").touch()
    variables = {
        "common_package": "wgmap-server",
        "common_version": "2.0",
        "common_repository": "http://apt",
        "common_repository_key": str(directory / "wgmap.asc"),
    }
    inventory = {"map_servers": {"hosts": {"ms1": host}, "vars": variables}}
    tasks = role_tasks("common", "prepare_upgrade") + role_tasks("map_server", "upgrade")
    tasks[-1]["when"] = "common_needs_package"

    played = control.play_tasks(inventory, "map_servers", tasks)

    assert played.code == 0, played.output
    lines = (directory / "ran").read_text().splitlines()
    ran = [" ".join(word for word in line.split() if not word.startswith("--")) for line in lines]
    install = "apt-get install wgmap-server=2.0-1+py313.311"
    download = install  # It differs only in an option.
    restart = "systemctl start wgmap-server"
    assert ran == ["apt-get update", download, "status", install, restart, "status"]


@pytest.mark.drill
def test_a_package_that_apt_does_not_list_fails_a_deployment_but_not_its_preview(
    control: ControlHost,
) -> None:
    """On a new machine, --check has not added the repository."""
    programs = {"apt-cache": "", "apt-get": "", "dpkg-query": "exit 1"}
    result = {"stat": {"exists": False}}
    host = fake_host(
        control.directory / "a1", programs=programs, modules=["packages"], result=result
    )
    (control.directory / "wgmap.asc").touch()
    variables = {
        "common_machine": MACHINES["empty"],
        "common_package": "wgmap-agent",
        "common_repository": "http://apt",
        "common_repository_key": str(control.directory / "wgmap.asc"),
    }
    inventory = {"all": {"hosts": {"a1": host | variables}}}
    preview = control.play_tasks(inventory, "all", role_tasks("common", "main"), "--check")
    assert preview.code == 0, preview.output
    played = control.play_tasks(inventory, "all", role_tasks("common", "main"))
    assert played.code == 2, played.output
    assert "which apt does not find in common_repository" in played.output
