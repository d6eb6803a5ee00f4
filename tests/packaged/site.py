"""A small site inside the guest, installed as docs/deploy/install.md says.

    ms1    192.0.2.1    the server's package, whose unit is moved into a network namespace
    web1   192.0.2.11   the agent's package; this host is the guest itself
    web2   192.0.2.12   the package's program without its unit, in a network namespace

All machines share one file system, and are connected to a bridge of web1.
"""

import os
import shlex
import socket
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

from support.waiting import TIMEOUT_S, wait_until
from wgmap_agent import paths
from wgmap_agent.host.control_client import request
from wgmap_chaos.lab import observation, shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.namespace import Namespace

BUILD = Path(__file__).resolve().parents[2] / "build/guest"
NOBODY = 65534


class Machine:
    """A network namespace whose uplink is eth0."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.address = address
        self.namespace = Namespace(name)

    def plug_in(self) -> None:
        """Create the machine, and connect it to the bridge."""
        shell.run(["ip", "netns", "add", self.name])
        link = f"ip link add to-{self.name} up master eth0 type veth peer eth0 netns {self.name}"
        shell.run(link.split())
        self.run("ip link set lo up")
        self.run("ip link set eth0 up")
        self.run(f"ip address add {self.address}/24 dev eth0")

    def run(self, command: str, text: str = "", *, check: bool = True) -> str:
        """Run a command as root with ``text`` as its input; return its output. Raises LabError."""
        with self.namespace.entered():
            return shell.run(shlex.split(command), text=text, timeout_s=TIMEOUT_S, check=check)

    def reaches(self, address: str) -> bool:
        with suppress(LabError):
            return bool(self.run(f"ping -n -c1 -W2 {address}"))
        return False

    @contextmanager
    def changed(self, command: str, undo: str) -> Iterator[None]:
        """Run one command before the block, and the other after it."""
        self.run(command)
        try:
            yield
        finally:
            self.run(undo)

    def sysctl(self, name: str, value: int) -> AbstractContextManager[None]:
        """Change a setting of the kernel during the block."""
        before = self.run(f"sysctl -n {name}")
        return self.changed(f"sysctl {name}={value}", f"sysctl {name}={before}")

    def dropping(self, incoming: str, outgoing: str) -> AbstractContextManager[None]:
        """Drop the packets on the uplink that match nftables expressions, during the block."""
        table = f"""table inet path {{
            chain in {{ type filter hook prerouting priority -500; iif eth0 {incoming} drop; }}
            chain out {{ type filter hook postrouting priority 500; oif eth0 {outgoing} drop; }}
        }}"""
        return self.changed(f"nft '{table}'", "nft delete table inet path")

    def user_socket(self) -> socket.socket:
        """Open a TCP socket that belongs to a user without privileges."""
        with self.namespace.entered():
            os.seteuid(NOBODY)
            try:
                sock = socket.socket()
            finally:
                os.seteuid(0)
        sock.settimeout(TIMEOUT_S)
        return sock


class Host(Machine):
    """A machine whose agent runs without a unit, in a directory of its own."""

    def __init__(self, name: str, address: str) -> None:
        super().__init__(name, address)
        self.directory = Path("/run", name)
        self.socket = self.directory / "agent.sock"
        self.logs = [self.directory / "agent.log"]
        self.overlay_address = ""  # until it has joined

    def join(self, invitation: str, options: str = "") -> None:
        self.run(f"{self._join_command()} {options}", invitation)
        self.overlay_address = self.status()["eids"][0].removesuffix("/32")

    def _join_command(self) -> str:
        return f"wgmap-agent join --state-dir {self.directory}"

    def status(self) -> Any:
        """Return the agent's status, which is empty while the agent does not answer."""
        return observation.agent_status(self.socket) or {}

    def state(self) -> str:
        return str(self.status().get("problems"))

    def wait_until_registered(self) -> None:
        wait_until(lambda: self.status().get("registered"), self.state)

    def path_to(self, other: "Host") -> str | None:
        """Return "direct" or "relay" if a tunnel to another host is up."""
        for peer in self.status()["peers"]:
            if peer["state"] == "up" and f"{other.overlay_address}/32" in peer["eids"]:
                return str(peer["path"])
        return None

    def forget(self, other: "Host") -> None:
        request(self.socket, {"op": "forget", "eid": other.overlay_address})


class PackagedHost(Host):
    """The guest itself, whose agent runs in the package's unit."""

    def __init__(self, name: str, address: str) -> None:
        super().__init__(name, address)
        self.socket = paths.SOCKET

    def plug_in(self) -> None:
        shell.run(["ip", "netns", "attach", self.name, "1"])
        # Without an address of its own, a bridge would change it with each new port.
        self.run("ip link add eth0 up address 02:00:00:00:00:11 type bridge")
        self.run(f"ip address add {self.address}/24 dev eth0")

    def _join_command(self) -> str:
        return "wgmap-agent join"

    @contextmanager
    def rebooting(self) -> Iterator[None]:
        """Remove the agent and its interfaces for the block; then start it without waiting."""
        self.run("systemctl stop wgmap-agent")
        self.run("wgmap-agent down")
        try:
            yield
        finally:
            self.run("systemctl start --no-block wgmap-agent")


class Site:
    def __init__(self) -> None:
        self.ms1 = Machine("ms1", "192.0.2.1")
        self.web1 = PackagedHost("web1", "192.0.2.11")
        self.web2 = Host("web2", "192.0.2.12")

    def install(self) -> None:
        for machine in (self.web1, self.web2, self.ms1):
            machine.plug_in()
        override("wgmap-server", "NetworkNamespacePath=/run/netns/ms1")
        packages = shlex.join(map(str, BUILD.glob("packages/*.deb")))
        self.web1.run(f"dpkg --install --no-triggers {packages}")
        self.ms1.run(f"wgmap-server init --name ms1 --endpoint {self.ms1.address}")
        self.web1.join(self.wgmap("invite web1"))
        self.web2.join(self.wgmap("invite web2"), "--exit")

    def wgmap(self, arguments: str) -> str:
        return self.ms1.run(f"wgmap {arguments}")

    def renew_tunnel(self, path: str) -> None:
        """Close the tunnel between web1 and web2, and wait until a new one takes this path."""
        ends = (self.web1, self.web2), (self.web2, self.web1)
        for host, other in ends:
            host.wait_until_registered()
            host.forget(other)

        def is_up() -> bool:
            is_reached = self.web1.reaches(self.web2.overlay_address)
            return is_reached and all(host.path_to(other) == path for host, other in ends)

        wait_until(is_up, lambda: f"a tunnel with the path {path}: {self.web1.status()}")


def override(service: str, *settings: str) -> None:
    """Add settings to the unit of a service."""
    file = Path(f"/etc/systemd/system/{service}.service.d/test.conf")
    file.parent.mkdir(exist_ok=True)
    file.write_text("\n".join(("[Service]", *settings, "")))
    shell.run(["systemctl", "daemon-reload"])
