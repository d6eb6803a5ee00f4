"""The baseline of benchmarks and the demo: statically configured WireGuard and DNS."""

import asyncio
import ipaddress
import os
from dataclasses import dataclass, field

from wgmap.addresses import Endpoint, IPAddress
from wgmap.wg import probe
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.lab.gateways import DOMAIN
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.lab.observation import wireguard_pids

PORT = 51999
RESOLVER_PORT = 5300  # The map server has port 53.
MTU = 1420


@dataclass(frozen=True)
class _End:
    namespace: Namespace
    interface: str
    address: IPAddress
    key: PrivateKey = field(default_factory=PrivateKey.generate)


class TunnelByHand:
    """A second WireGuard interface on the first two agents' hosts. It ends with the lab.

    It has the same backend as the agents. ``pids`` are its processes of wireguard-go; the kernel's
    WireGuard has none. Methods raise LabError.
    """

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._ends: dict[str, _End] = {}
        for number, agent in enumerate(lab.file.agents[:2], start=1):
            interface = agent.data_interface.removesuffix("-dat") + "-hnd"
            end = _End(Namespace(agent.netns), interface, ipaddress.ip_address(f"10.67.0.{number}"))
            self._ends[agent.name] = end
            with end.namespace.entered():
                asyncio.run(_create_interface(interface))
            settings = f"listen-port {PORT} private-key /dev/stdin".split()
            end.namespace.run("wg", "set", interface, *settings, text=end.key.encode())
            end.namespace.ip("address", "add", f"{end.address}/24", "dev", interface)
            end.namespace.ip("link", "set", interface, "mtu", str(MTU), "addrgenmode", "none", "up")
        self.pids = wireguard_pids(end.interface for end in self._ends.values())
        self.reset()

    def address(self, agent: AgentEntry) -> IPAddress:
        """Return the address of an agent's host inside this tunnel."""
        return self._ends[agent.name].address

    def reset(self) -> None:
        """End the session, and give each end the current underlay address of the other."""
        for name, peer_name in zip(self._ends, reversed(self._ends), strict=True):
            end = self._ends[name]
            peer = self._ends[peer_name]
            endpoint = f"{self._lab.addresses(peer_name)[0]}:{PORT}"
            command = ["wg", "set", end.interface, "peer", str(peer.key.public)]
            end.namespace.run(*command, "remove")
            end.namespace.run(*command, "endpoint", endpoint, "allowed-ips", f"{peer.address}/32")

    def close(self) -> None:
        """Delete both interfaces before the lab ends, which also ends their processes."""
        for end in self._ends.values():
            end.namespace.ip("link", "delete", end.interface)


class NamesByHand:
    """dnsmasq on the first server's host, with the names of a tunnel's ends. It ends with the lab.

    ``resolver`` is its endpoint on the underlay, one round trip from every agent.
    """

    def __init__(self, lab: Lab, tunnel: TunnelByHand) -> None:
        """Return once dnsmasq listens. Raises LabError."""
        server = lab.file.servers[0]
        ends = lab.file.agents[:2]
        pid_file = lab.directory / "dnsmasq.pid"
        self.resolver = Endpoint(server.underlay, RESOLVER_PORT)
        Namespace(server.netns).run(
            "dnsmasq",
            f"--conf-file={os.devnull}",
            f"--pid-file={pid_file}",
            "--no-hosts",
            "--no-resolv",
            f"--port={RESOLVER_PORT}",
            *(f"--host-record={end.name}.{DOMAIN},{tunnel.address(end)}" for end in ends),
        )
        self.pid = int(pid_file.read_text())


async def _create_interface(name: str) -> None:
    """Create a WireGuard interface in the same way as an agent does."""
    backend = await probe.choose()
    interface = await backend.open(name)
    await interface.close()
