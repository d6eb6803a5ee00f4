"""The packages that a deployment installs. The hosts' ``apt-get`` records its arguments."""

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
PACKAGE = "wgmap-agent_2.0-1~debian12_{}.deb"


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


def test_an_empty_machine_gets_the_package_of_its_distribution(deployment: Deployment) -> None:
    assert deployment.apt["empty"][-1] == f"/var/cache/apt/archives/{PACKAGE.format('amd64')}"


def test_a_deployment_keeps_an_installed_release_and_points_to_the_upgrade(
    deployment: Deployment,
) -> None:
    assert "kernel" not in deployment.apt
    assert "kernel keeps wgmap-agent 1; wgmap.rollout.upgrade installs 2.0" in deployment.output


def test_a_missing_package_is_named_before_apt_runs(deployment: Deployment) -> None:
    assert "foreign" not in deployment.apt
    assert f"foreign needs {PACKAGE.format('arm64')}" in deployment.output
