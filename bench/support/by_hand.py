"""The baseline of several benchmarks: WireGuard configured by hand between two agents' hosts."""

import asyncio
import ipaddress
from dataclasses import dataclass, field

from wgmap.addresses import IPAddress
from wgmap.wg.keys import PrivateKey
from wgmap.wg.process import UserspaceBackend
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import Namespace

PORT = 51999
MTU = 1420


@dataclass(frozen=True)
class _End:
    namespace: Namespace
    interface: str
    address: IPAddress
    key: PrivateKey = field(default_factory=PrivateKey.generate)


class TunnelByHand:
    """A second wireguard-go interface on the first two agents' hosts. It ends with the lab.

    ``pids`` are its two processes. Methods raise LabError.
    """

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._ends: dict[str, _End] = {}
        self.pids: list[int] = []
        for number, agent in enumerate(lab.file.agents[:2], start=1):
            interface = agent.data_interface.removesuffix("-dat") + "-hnd"
            end = _End(Namespace(agent.netns), interface, ipaddress.ip_address(f"10.67.0.{number}"))
            self._ends[agent.name] = end
            with end.namespace.entered():
                self.pids.append(asyncio.run(_start_wireguard(interface)))
            settings = f"listen-port {PORT} private-key /dev/stdin".split()
            end.namespace.run("wg", "set", interface, *settings, text=end.key.encode())
            end.namespace.ip("address", "add", f"{end.address}/24", "dev", interface)
            end.namespace.ip("link", "set", interface, "mtu", str(MTU), "addrgenmode", "none", "up")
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


async def _start_wireguard(interface: str) -> int:
    """Start wireguard-go in the same way as an agent does, and return its process ID."""
    device = await UserspaceBackend().open(interface)
    pid = device.carrier_pid
    await device.close()
    return pid
