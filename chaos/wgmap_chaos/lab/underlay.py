"""Create a lab's underlay: namespaces, a bridge, the hosts' ports and the network emulator.

Without delay or loss, the hosts' ports are directly on the bridge. Otherwise the emulator (the
"relay") reads each frame that a host sends from the interface ``near``, and passes it to the bridge
through ``outer`` and ``inner`` after the delay. Frames to the host go from ``outer`` to ``near``
within the kernel, so a frame is delayed, and may be lost, exactly once between two hosts.
"""

import json
import sys
import time
from collections.abc import Iterable

from wgmap_chaos.lab import interruption, nat, netem, shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.netem import Detour, Quality, RelayControl, RelayError
from wgmap_chaos.lab.removal import NETNS_ROOT
from wgmap_chaos.lab.topology import Agent, Host, Nat, Node, Router, Topology
from wgmap_chaos.lab.waiting import Deadline

RELAY_NAME = "relay"
START_S = 20.0
_DRAIN_S = 1.0
# Without a fixed MAC address a bridge borrows a port's, and changes it as ports come and go.
# A flow that starts with a frame to the former MAC address is then tracked without NAT for good.
BRIDGE_MAC = "02:00:c0:00:02:fe"
# Deleting an address must not delete those that were added after it.
_SYSCTLS = (
    "net.ipv4.conf.all.promote_secondaries=1",
    "net.ipv4.conf.default.promote_secondaries=1",
)
_OFFLOADS = "tx off tso off gso off gro off"


def namespaces_script(topology: Topology) -> str:
    """Return ``ip -batch`` lines that make the namespaces."""
    return _lines(f"netns add {name}" for name in topology.namespaces)


def bridge_script(topology: Topology) -> str:
    """Return ``ip -batch`` lines, for the underlay's namespace, that make bridge and ports."""
    lines = ["link set lo up", *_bridge(topology.bridge, topology.behind(None))]
    for node in topology.behind(None):
        port = node.port
        lines.append(f"link add name {port.outer} type veth peer name {port.inner}")
        for name in (port.outer, port.inner):
            lines += [f"link set dev {name} addrgenmode none", f"link set dev {name} up"]
    return _lines(lines)


def lan_script(topology: Topology, router: Router) -> str:
    """Return ``ip -batch`` lines, for a router's namespace, that make its bridge and the ports."""
    lines = _bridge(router.lan, topology.behind(router))
    return _lines([*lines, f"address add {router.gateway} dev {router.lan}"])


def _bridge(name: str, nodes: Iterable[Node]) -> list[str]:
    lines = [
        f"link add name {name} address {BRIDGE_MAC} type bridge mcast_snooping 0 forward_delay 0",
        f"link set dev {name} up",
    ]
    for node in nodes:
        lines += _link(name, node)
    return lines


def _link(bridge: str, node: Node) -> list[str]:
    near = node.port.near
    return [
        f"link add name {near} type veth peer name {node.port.host} netns {node.netns}",
        f"link set dev {near} addrgenmode none",
        f"link set dev {near} up",
        f"link set dev {near} master {bridge}",
    ]


def plug_in(node: Node) -> None:
    """Create a node behind a router of a running lab, unless it exists. Raises LabError."""
    router = node.router
    assert router is not None, "the relay knows the underlay's ports from its start"
    if (NETNS_ROOT / node.netns).exists():
        return
    shell.run(["ip", "netns", "add", node.netns])
    shell.run(["ip", "-n", router.netns, "-batch", "-"], text=_lines(_link(router.lan, node)))
    shell.run(["ip", "-n", node.netns, "-batch", "-"], text=port_script(node))
    shell.run(shell.inside(node.netns, ["ethtool", "-K", node.port.host, *_OFFLOADS.split()]))


def forward_rules(topology: Topology) -> str:
    """Return nft rules that forward frames from the bridge to a host, bypassing the emulator."""
    chains = [
        f'chain {node.name} {{ type filter hook ingress device "{node.port.outer}" priority 0;'
        f' fwd to "{node.port.near}"; }}\n'
        for node in topology.behind(None)
    ]
    return f"table netdev relay {{\n{''.join(chains)}}}\n"


def port_script(node: Node) -> str:
    """Return ``ip -batch`` lines, for the namespace of a host or router, that bring its port up."""
    port = node.port.host
    options = {4: "", 6: " nodad"}
    return _lines(
        [
            "link set lo up",
            *(
                f"address add {address} dev {port}{options[address.version]}"
                for address in node.underlay
            ),
            f"link set dev {port} up",
            *([f"route add default via {node.router.gateway.ip}"] if node.router else []),
        ]
    )


def attach_script(topology: Topology, *, relayed: bool) -> str:
    """Return ``ip -batch`` lines that attach each port to the bridge, directly or by emulator."""
    lines = []
    for node in topology.behind(None):
        off = node.port.inner
        on = node.port.near
        if relayed:
            off, on = on, off
        lines += [f"link set dev {off} nomaster", f"link set dev {on} master {topology.bridge}"]
    return _lines(lines)


class Underlay:
    """Creates and changes the underlay of one lab."""

    def __init__(self, topology: Topology, lock: int) -> None:
        """Prepare to manage a lab's underlay; ``lock`` is the descriptor of the lab's held lock."""
        self._topology = topology
        self._keep = (lock,)
        self._control = RelayControl(topology.paths.socket(RELAY_NAME))

    def make(self) -> None:
        """Create the underlay's namespaces, bridge and ports, but no emulator; raises LabError."""
        topology = self._topology
        self._ip(["ip", "-batch", "-"], namespaces_script(topology))
        # If a test gives the bridge an address, its ports must not answer ARP for it.
        self._inside(topology.netns, "sysctl -qw net.ipv4.conf.default.arp_ignore=8")
        self._ip(["ip", "-n", topology.netns, "-batch", "-"], bridge_script(topology))
        self._inside(topology.netns, f"sysctl -qw net.ipv4.conf.{topology.bridge}.arp_ignore=0")
        self._rules(topology.netns, forward_rules(topology))
        for netns in topology.namespaces:
            self._inside(netns, f"sysctl -qw {' '.join(_SYSCTLS)}")
        for node in topology.nodes:
            self._ip(["ip", "-n", node.netns, "-batch", "-"], port_script(node))
            self._inside(node.netns, f"ethtool -K {node.port.host} {_OFFLOADS}")
            if isinstance(node, Router):
                self._ip(["ip", "-n", node.netns, "-batch", "-"], lan_script(topology, node))
                self._inside(node.netns, "sysctl -qw net.ipv4.ip_forward=1")
                self._rules(node.netns, nat.router_rules(node))
            elif isinstance(node, Agent) and node.nat is Nat.FIREWALL:
                self._rules(node.netns, nat.firewall_rules(node))
        for host in topology.no_udp:
            self.set_udp(host, is_blocked=True)

    def set_udp(self, host: Host, *, is_blocked: bool) -> None:
        """Block all UDP of a host on the underlay, or allow it again. Raises LabError."""
        self._rules(host.netns, nat.udp_rules(host, is_blocked=is_blocked))

    def quality(self) -> Quality:
        """Return the underlay's current delay, loss, duplication and jitter."""
        try:
            return self._control.status().quality
        except RelayError:
            return Quality()

    def set(self, quality: Quality) -> None:
        """Change delay and loss; frames in transit may be lost. Raises LabError."""
        if quality.perfect and not self.detours():
            self._remove_relay()
        else:
            self._relay(quality)

    def detours(self) -> tuple[Detour, ...]:
        """Return the current extra delays between single hosts."""
        try:
            return self._control.status().detours
        except RelayError:
            return ()

    def divert(self, source: Node, target: Node, extra_ms: float) -> None:
        """Add delay from one host to another, on top of the common delay; 0 removes it.

        Hosts behind one NAT share the detour. Neighbour discovery is not delayed. Raises LabError.
        """
        path = (source.entrance.port.near, self._mac(target.entrance))
        others = [
            detour for detour in self.detours() if (detour.source, detour.destination) != path
        ]
        if extra_ms:
            others.append(Detour(*path, extra_ms))
            self._relay(self.quality())
        if self._is_relay_running():
            self._control.divert(others)
        if not others:
            self.set(self.quality())

    def _mac(self, node: Node) -> str:
        link = ["ip", "-n", node.netns, "-json", "link", "show", "dev", node.port.host]
        address: str = json.loads(shell.run(link, keep=self._keep))[0]["address"]
        return address

    def _relay(self, quality: Quality) -> None:
        if self._is_relay_running():
            self._control.set(quality)
        else:
            self._start_relay(quality)
        self._attach(relayed=True)

    def _remove_relay(self) -> None:
        if self._is_relay_running():
            self._control.set(Quality())
            self._drain()
        self._attach(relayed=False)
        if self._is_relay_running():
            self._control.stop()

    def _drain(self) -> None:
        """Wait up to _DRAIN_S for the frames in transit to arrive."""
        end = time.monotonic() + _DRAIN_S
        while self._control.status().queued and time.monotonic() < end:
            time.sleep(0.01)

    def _is_relay_running(self) -> bool:
        try:
            self._control.status()
        except RelayError:
            return False
        return True

    def _start_relay(self, quality: Quality) -> None:
        """Start the network emulator; it gets no frames before ``_attach``."""
        topology = self._topology
        pairs = [f"{node.port.near}:{node.port.outer}" for node in topology.behind(None)]
        argv = [
            sys.executable,
            "-P",
            "-m",
            netem.__name__,
            "--control",
            str(topology.paths.socket(RELAY_NAME)),
            *pairs,
        ]
        log = topology.paths.log(RELAY_NAME)
        daemon = shell.Daemon(shell.inside(topology.netns, argv), log)
        Deadline(START_S).wait(
            lambda: self._has_started(daemon), lambda: f"the relay answers\n{shell.tail(log)}"
        )
        self._control.set(quality)

    def _has_started(self, daemon: shell.Daemon) -> bool:
        if daemon.exit_code() is not None:
            log = self._topology.paths.log(RELAY_NAME)
            raise LabError(f"the relay ended at once\n{shell.tail(log)}")
        return self._is_relay_running()

    def _attach(self, *, relayed: bool) -> None:
        script = attach_script(self._topology, relayed=relayed)
        self._ip(["ip", "-n", self._topology.netns, "-batch", "-"], script)

    def _inside(self, netns: str, command: str) -> None:
        self._run(shell.inside(netns, command.split()))

    def _rules(self, netns: str, rules: str) -> None:
        self._run(shell.inside(netns, ["nft", "-f", "-"]), rules)

    def _ip(self, argv: list[str], script: str) -> None:
        self._run(argv, script)

    def _run(self, argv: list[str], text: str = "") -> None:
        interruption.check()
        shell.run(argv, text=text, keep=self._keep)


def _lines(lines: Iterable[str]) -> str:
    return "".join(f"{line}\n" for line in lines)
