"""The units and scripts of the Debian packages, rendered without building a package."""

import re
import runpy
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts/package.py"


def render(directory: Path, package: str, template: str, **values: object) -> str:
    script = runpy.run_path(str(SCRIPT))
    [chosen] = (each for each in script["PACKAGES"] if each.name == package)
    tree = script["PackageTree"](chosen, directory)
    return str(tree._render(template, "file", **values).read_text())


@pytest.mark.parametrize("package", ["wgmap-agent", "wgmap-server"])
def test_only_removing_the_agent_stops_the_gateways_interface(tmp_path: Path, package: str) -> None:
    assert ("wgm-gateway" in render(tmp_path, package, "prerm.j2")) == (package == "wgmap-agent")


@pytest.mark.parametrize(
    ("package", "folders"),
    [("wgmap-agent", ["net/ipv6/conf", "net/netfilter"]), ("wgmap-server", ["net/ipv6/conf"])],
)
def test_a_daemon_may_write_only_the_sysctls_that_it_needs(
    tmp_path: Path, package: str, folders: list[str]
) -> None:
    sandbox = render(tmp_path, package, "hardening.conf.j2")
    assert re.findall(r"^ReadWritePaths=-/proc/sys/(.*)", sandbox, re.M) == folders


def test_a_servers_processes_may_give_up_their_rights(tmp_path: Path) -> None:
    unit = render(tmp_path, "wgmap-server", "hardening.conf.j2")
    assert "\nSystemCallFilter=capset seccomp\n" in unit.partition("~@privileged")[2]


def test_only_a_gateway_may_take_the_descriptors_of_another_process(tmp_path: Path) -> None:
    sandbox = tmp_path, "wgmap-agent", "hardening.conf.j2"
    assert "pidfd_getfd" not in render(*sandbox)
    assert "pidfd_getfd" in render(*sandbox, agent_has_devices=True)


def test_wireguard_go_may_bind_the_spare_control_port(tmp_path: Path) -> None:
    unit = render(tmp_path, "wgmap-agent", "wg@.service.j2")
    settings = re.findall(r"^(\w+)=.*CAP_NET_BIND_SERVICE", unit, re.M)
    assert settings == ["AmbientCapabilities", "CapabilityBoundingSet"]
