"""The real ufw and firewalld, without and with the commands of docs/deploy/firewalls.md.

They run on both servers, the gateway a1, the host a2, and h1, which joins. a3 has no firewall.
"""

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from support.connections import open_socket
from support.documents import pages
from support.lab import COMMAND_S, Lab, program, running_lab
from support.processes import firewalls
from support.signals import kill
from support.waiting import TIME_SCALE, wait_until
from wgmap_chaos.faults.packet_loss import ALL_PACKETS, Loss, losing
from wgmap_chaos.lab.topology import DATA_PORT

pytestmark = [
    pytest.mark.netns,
    pytest.mark.drill,
    pytest.mark.timeout(600 * TIME_SCALE),
    pytest.mark.skipif(not firewalls.ROOT.exists(), reason="needs scripts/setup.sh firewalls"),
]
OPTIONS = "--servers=2", "--agents=3", "--hosts=1", "--group=access=a1", "--devices=1", "--patient"
COMMANDS = {"ufw": "ufw", "firewalld": "firewall-cmd"}


class Site:
    """A lab in which machines get one kind of firewall."""

    def __init__(self, lab: Lab, kind: str, stack: ExitStack) -> None:
        self.lab = lab
        self._kind = kind
        self._stack = stack

    def enable(self, netns: str) -> firewalls.Shell:
        return self._stack.enter_context(firewalls.running(self._kind, netns))

    def interfaces(self, name: str) -> dict[str, str]:
        """Return the lab's name for each interface of a machine."""
        if name in self.lab.server_names:
            server = self.lab.server(name)
            return {"wgm-ctl": server.control_interface, "wgm-mesh": server.mesh_interface}
        defaults = "wgm-agent", "wgm-data", "wgm-gateway"
        return dict(zip(defaults, self.lab.agent(name).interfaces, strict=False))

    def guide(self, name: str, heading: str) -> str:
        """Return the guide's commands for a machine."""
        section = pages.read("deploy/firewalls").partition(f"## {heading}\n")[2]
        block = re.findall(f"```sh\n({COMMANDS[self._kind]} .*?)```", section, re.DOTALL)[0]
        return re.sub(r"wgm-\w+", lambda default: self.interfaces(name)[default[0]], block)

    def drops(self, name: str) -> dict[str, str]:
        """Return the ports and interfaces that ``doctor`` finds closed, each with its command."""
        if name in self.lab.server_names:
            server = self.lab.server(name)
            command = [program("wgmap"), f"--socket={server.admin_socket}"]
            config = server.config
        else:
            command = [program("wgmap-agent")]
            config = self.lab.agent(name).config
        command += "doctor", "--json", f"--config={config}"
        output = self.lab.run(self.lab.netns(name), *command, timeout_s=COMMAND_S, check=False)
        findings = [each for each in json.loads(output) if each["check"] == "firewall"]
        assert findings, output
        drops = {}
        for finding in findings:
            if finding["verdict"] != "ok":
                place = re.match(r"on (.*) it drops", finding["detail"])
                assert place, finding
                [drops[place[1]]] = re.findall(f"`({COMMANDS[self._kind]} .*?)`", finding["advice"])
        return drops


@pytest.fixture(params=COMMANDS)
def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    with running_lab(tmp_path_factory.mktemp("walls"), *OPTIONS) as lab, ExitStack() as stack:
        yield Site(lab, request.param, stack)


def connect(source: str, target: str, address: object) -> None:
    """Wait until a TCP connection gets from one namespace to another. Firewalls pass pings."""
    with open_socket(target, str(address), "tcp") as listener:
        listener.bind((str(address), 0))
        listener.listen()

        def is_connected() -> bool:
            with open_socket(source, str(address), "tcp") as client:
                client.settimeout(2.0)
                return client.connect_ex(listener.getsockname()) == 0

        wait_until(is_connected, f"{source} connects to {address}")


def test_doctor_names_the_blocked_ports_and_the_guides_commands_open_them(site: Site) -> None:
    """One test has all steps, because each needs the firewalls of those before it."""
    open_servers(site)
    join_behind_closed_firewall(site)
    open_gateway(site)
    open_host_as_doctor_says(site)
    use_direct_path_and_relay(site.lab)


def open_servers(site: Site) -> None:
    lab = site.lab
    shells = {name: site.enable(lab.netns(name)) for name in lab.server_names}
    assert set(site.drops("ms1")) == {"UDP 51821", "UDP 51822", *site.interfaces("ms1").values()}
    for name, shell in shells.items():
        shell(site.guide(name, "Map server"))
    assert site.drops("ms1") == {}
    kill(*lab.pids("ms2"))  # Raft must open a new connection.
    lab.start_servers("ms2")
    lab.wait_until_healthy()


def join_behind_closed_firewall(site: Site) -> None:
    lab = site.lab
    [host] = lab.file.hosts
    site.enable(host.netns)
    join = program("wgmap-agent"), "join", f"--state-dir={host.state_dir}"
    command = "ip", "netns", "exec", host.netns, *join
    subprocess.run(command, input=lab.wgmap("invite"), text=True, timeout=COMMAND_S, check=True)
    connect(host.netns, lab.netns("a3"), lab.agent("a3").eids[0])


def open_gateway(site: Site) -> None:
    lab = site.lab
    shell = site.enable(lab.netns("a1"))
    assert set(site.drops("a1")) == {"UDP 51820", "UDP 51824", *site.interfaces("a1").values()}
    shell(site.guide("a1", "Host") + site.guide("a1", "Gateway"))
    assert site.drops("a1") == {}
    [device] = lab.devices
    device.down()
    device.up()
    for source, target in ((device.name, "a3"), (device.name, "a1"), ("a3", device.name)):
        for address in lab.overlay_addresses(target):
            connect(lab.netns(source), lab.netns(target), address)


def open_host_as_doctor_says(site: Site) -> None:
    shell = site.enable(site.lab.netns("a2"))
    drops = site.drops("a2")
    assert set(drops) == {"UDP 51820", *site.interfaces("a2").values()}
    shell("\n".join(drops.values()))
    assert site.drops("a2") == {}


def use_direct_path_and_relay(lab: Lab) -> None:
    source, target = lab.agent("a2"), lab.agent("a1")
    for address in target.eids:
        connect(source.netns, target.netns, address)
    lab.forget(source, target)
    direct = f"udp sport {DATA_PORT} udp dport {DATA_PORT}"
    with losing(
        *(Loss(end.netns, end.underlay_port, direct, ALL_PACKETS) for end in (source, target))
    ):
        for address in target.eids:
            connect(source.netns, target.netns, address)
