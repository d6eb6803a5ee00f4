"""Real agent processes in namespaces, on one underlay with configurable delay.

::

     lan1 -- agent 1 --+                  +-- agent 2 -- lan2
                       +--[ underlay ]--+
                map server ms1 --+  (bridge; one wire in user space between each host and it)

Agent N: underlay 192.0.2.(10+N) and 2001:db8:6::(10+N), host EIDs 10.66.N.1 and fd66::N, router
prefixes 10.77.N.0/24 and fd88:N::/64 with a host .2 (::2) in lanN.
"""

import contextlib
import ipaddress
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeAlias

import psutil

from support.builders.host_files import identity, write_files
from support.builders.state_machine import CONTROL
from support.diagnostics import agent_state
from support.netns import Namespace, Netbed, netbed
from support.processes.map_server import OVERLAY, MapServer
from support.waiting import TIMEOUT_S, wait_until
from wgmap.addresses import Endpoint, IPNetwork, control_address, prefix_to_bytes
from wgmap.errors import UnavailableError
from wgmap.wg.keys import PublicKey
from wgmap_agent.host.control_client import request
from wgmap_agent.host.store import make_keys
from wgmap_chaos.lab.netem import RelayControl
from wgmap_chaos.lab.removal import alive

PROGRAM = Path(sys.executable).with_name("wgmap-agent")
Sections: TypeAlias = Mapping[str, Mapping[str, Any]]  # of a configuration file


@dataclass
class AgentHost:
    """A namespace with one agent, which may be running or not."""

    number: int
    namespace: Namespace
    lan: Namespace
    directory: Path
    port: str  # the interface to the underlay
    tun: str
    control: str
    data: str
    control_key: PublicKey
    bed: Netbed
    process: subprocess.Popen[str] | None = None
    logs: list[Path] = field(default_factory=list)

    @property
    def name(self) -> str:
        """The agent's configured name."""
        return f"a{self.number}"

    def state(self) -> str:
        """Return the agent's status or exit code in one line; raises WgmapError."""
        code = self.process.poll() if self.process else None
        return agent_state(self.socket) if code is None else f"ended with exit code {code}"

    @property
    def control_address(self) -> ipaddress.IPv6Address:
        """The agent's address in its control tunnels."""
        return control_address(CONTROL, self.control_key)

    @property
    def eids(self) -> tuple[str, str]:
        """The host EIDs, IPv4 first."""
        return f"10.66.{self.number}.1", f"fd66::{self.number}"

    @property
    def lan_hosts(self) -> tuple[str, str]:
        """The host behind the agent, IPv4 first."""
        return f"10.77.{self.number}.2", f"fd88:{self.number}::2"

    @property
    def underlay(self) -> tuple[str, str]:
        """The underlay addresses, IPv4 first."""
        return f"192.0.2.{10 + self.number}", f"2001:db8:6::{10 + self.number:x}"

    @property
    def prefixes(self) -> tuple[IPNetwork, ...]:
        """The prefixes that the agent registers."""
        texts = (*self.eids, f"10.77.{self.number}.0/24", f"fd88:{self.number}::/64")
        return tuple(ipaddress.ip_network(text) for text in texts)

    @property
    def config(self) -> Path:
        """The configuration file."""
        return self.directory / "agent.toml"

    @property
    def socket(self) -> Path:
        """The status socket."""
        return self.directory / "agent.sock"

    @property
    def interfaces(self) -> tuple[str, str, str]:
        """The interfaces that the agent makes."""
        return self.tun, self.control, self.data

    def write_config(self, servers: list[MapServer], sections: Sections | None = None) -> None:
        """Write the identity, and the configuration file with ``sections`` merged into it."""
        networks = [str(prefix) for prefix in self.prefixes if prefix.num_addresses > 1]
        document: dict[str, Any] = {
            "agent": {"routes": networks},
            "tun": {"interface": self.tun},
            "data": {"interface": self.data},
            "control": {"interface": self.control},
        }
        for name, changes in (sections or {}).items():
            document.setdefault(name, {}).update(changes)
        # In another order than the server's, the agent would reload right after its start.
        prefixes = sorted(self.prefixes, key=prefix_to_bytes)
        content = identity(name=self.name, prefixes=[*map(str, prefixes)], overlay=OVERLAY)
        content["control"]["prefix"] = str(CONTROL)
        content["server"] = [
            {
                "name": server.name,
                "control_key": str(server.key.public),
                "endpoint": str(server.endpoint),
                "control_address": str(server.address),
            }
            for server in servers
        ]
        write_files(self.directory, content, **document)

    def start(self) -> None:
        """Start the agent and wait until it is registered."""
        self.spawn()
        wait_until(self.registered, f"agent {self.number} registered")

    def spawn(self) -> subprocess.Popen[str]:
        """Start the agent."""
        log = self.directory / f"agent{len(self.logs)}.log"
        self.logs.append(log)
        with log.open("w") as output:
            self.process = self.bed.popen(
                self.namespace,
                str(PROGRAM),
                "run",
                "--config",
                str(self.config),
                "--verbose",
                stdout=output,
                stderr=output,
                start_new_session=True,  # as under a service manager
            )
        return self.process

    def kill(self) -> None:
        """Kill the agent, as a crash would."""
        assert self.process is not None
        self.process.kill()
        self.process.wait(TIMEOUT_S)

    def terminate(self) -> int:
        """Stop the agent as a service manager does; returns its exit code."""
        assert self.process is not None
        self.process.terminate()
        return self.process.wait(TIMEOUT_S)

    def registered(self) -> bool:
        """Return whether the agent reports that it is registered."""
        assert self.process is not None
        assert self.process.poll() is None, f"agent {self.number} died"
        with contextlib.suppress(UnavailableError):
            return bool(self.status()["registered"])
        return False

    def status(self) -> dict[str, Any]:
        """Return ``wgmap-agent status --json``; raises UnavailableError.

        This uses the socket, because starting the program costs half a second.
        """
        return request(self.socket, {"op": "status"})

    def counter(self, name: str) -> int:
        """Return a counter by its name."""
        return int(self.status()["counters"].get(name, 0))

    def ask(self, *arguments: str, check: bool = True) -> str:
        """Run a command of ``wgmap-agent`` against this agent."""
        program = (str(PROGRAM), "--socket", str(self.socket), *arguments)
        return self.namespace.run(*program, timeout_s=TIMEOUT_S, check=check)

    def log(self) -> str:
        """Return the output of all runs of the agent."""
        return "\n".join(path.read_text() for path in self.logs)

    def carriers(self) -> set[int]:
        """Return the pids of the wireguard-go processes in the namespace."""
        pids = set()
        for pid in filter(alive, self.namespace.pids()):
            # The agent also has short-lived children, such as nft.
            with contextlib.suppress(psutil.NoSuchProcess):
                if psutil.Process(pid).name() == "wireguard-go":
                    pids.add(pid)
        return pids


@dataclass
class World:
    """An underlay bridge with its test bed."""

    bed: Netbed
    underlay: Namespace
    bridge: str
    wires: list[tuple[str, str]] = field(default_factory=list)

    def attach(self, namespace: Namespace, label: str, addresses: list[str]) -> str:
        """Join a namespace to the underlay; returns its interface."""
        port, outer = self.bed.veth(namespace, self.underlay, addresses, label=label)
        inner, bridged = self.bed.veth(self.underlay, self.underlay, label=f"{label}b")
        self.underlay.ip("link", "set", bridged, "master", self.bridge)
        for end in (outer, inner):  # The underlay's namespace must send nothing itself.
            self.underlay.run("sysctl", "-qw", f"net.ipv6.conf.{end}.disable_ipv6=1")
        self.wires += [(outer, inner), (inner, outer)]
        return port


@contextmanager
def world(prefix: str) -> Iterator[World]:
    """Create an underlay. It forwards no frames until ``connect`` is called."""
    with netbed(prefix) as bed:
        underlay = bed.namespace("u")
        bridge = bed.name("br")
        underlay.ip("link", "add", bridge, "type", "bridge")
        underlay.ip("link", "set", bridge, "up")
        yield World(bed, underlay, bridge)


def connect(net: World, directory: Path, delay_ms: float) -> RelayControl:
    """Start forwarding frames, with a one-way delay of ``delay_ms`` between any two hosts."""
    control = directory / "relay.sock"
    net.bed.popen(
        net.underlay,
        sys.executable,
        "-m",
        "wgmap_chaos.lab.netem",
        "--control",
        str(control),
        "--delay",
        str(delay_ms / 2),
        *(f"{source}:{target}" for source, target in net.wires),
    )
    wait_until(control.exists, "the relay listens")
    return RelayControl(control)


def make_server(net: World, number: int, version: int = 4) -> MapServer:
    """Make a map server on the underlay, reached over this IP version."""
    namespace = net.bed.namespace(f"s{number}")
    net.attach(namespace, f"s{number}", [f"192.0.2.{number}/24", f"2001:db8:6::{number}/64"])
    address = f"192.0.2.{number}" if version == 4 else f"2001:db8:6::{number}"
    endpoint = Endpoint(ipaddress.ip_address(address), 51822)
    return MapServer(net.bed, namespace, f"ms{number}", endpoint)


def make_agent(
    net: World,
    number: int,
    directory: Path,
    servers: list[MapServer],
    rp_filter: int = 0,
    sections: Sections | None = None,
) -> AgentHost:
    """Make a host with an agent, enrolled and not started, and a LAN behind it."""
    bed = net.bed
    namespace = bed.namespace(f"a{number}")
    lan = bed.namespace(f"l{number}")
    for kind in ("all", "default"):
        namespace.run("sysctl", "-qw", f"net.ipv4.conf.{kind}.rp_filter={rp_filter}")
    underlay = [f"192.0.2.{10 + number}/24", f"2001:db8:6::{10 + number:x}/64"]
    port = net.attach(namespace, f"a{number}", underlay)
    _attach_lan(bed, namespace, lan, number)
    own = directory / f"a{number}"
    own.mkdir()
    control_key = PublicKey.parse(make_keys(own / "state")["control_key"])
    tun, control, data = (bed.name(f"{kind}{number}") for kind in "tcd")
    host = AgentHost(number, namespace, lan, own, port, tun, control, data, control_key, bed)
    for server in servers:
        server.enrol(host.name, control_key, host.prefixes)
    host.write_config(servers, sections)
    bed.hosts.append(host)
    return host


def _attach_lan(bed: Netbed, namespace: Namespace, lan: Namespace, number: int) -> None:
    near = [f"10.77.{number}.1/24", f"fd88:{number}::1/64"]
    far = [f"10.77.{number}.2/24", f"fd88:{number}::2/64"]
    bed.veth(namespace, lan, near, far, label=f"l{number}")
    lan.ip("route", "add", "default", "via", f"10.77.{number}.1")
    lan.ip("route", "add", "default", "via", f"fd88:{number}::1")
    namespace.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
