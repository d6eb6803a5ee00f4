"""The format of ``lab.json``, which describes a running lab to tests, tools and people."""

import ipaddress
import json
from pathlib import Path
from typing import TypeVar

from pydantic import BaseModel, ConfigDict, ValidationError

from wgmap.errors import NotFoundError
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.topology import DEFAULT_TENANT, Nat, NatGroup

EntryT = TypeVar("EntryT", "ServerEntry", "AgentEntry", "DeviceEntry")
# Pids are null where nothing runs.
Pids = dict[str, int | None]


class _Entry(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class UnderlayBridge(_Entry):
    """The bridge that joins the hosts."""

    netns: str
    name: str


class HostEntry(_Entry):
    """The fields of ``lab.json`` that map servers and agents have in common."""

    name: str
    netns: str
    underlay_port: str
    control_interface: str
    control: ipaddress.IPv6Address
    pids: Pids  # of wgmap's own processes, by name: the role, or "responder-1" and so on
    wireguard: Pids  # of wireguard-go, by interface; null with the kernel's WireGuard
    state_dir: Path
    config: Path


class ServerEntry(HostEntry):
    """A map server; its pids are those of supervisor, replica, responders and admin process."""

    underlay: ipaddress.IPv4Address | ipaddress.IPv6Address
    mesh: ipaddress.IPv6Address
    mesh_interface: str  # never created on etcd
    admin_socket: Path


class AgentEntry(HostEntry):
    """An agent; underlay and eids are addresses without length, IPv4 first."""

    underlay: tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, ...]
    eids: tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, ...]
    data_interface: str
    tun: str
    nat: Nat | None
    socket: Path
    tenant: str = DEFAULT_TENANT
    gateway_interface: str | None = None  # Only a member of the group has one.

    @property
    def interfaces(self) -> tuple[str, ...]:
        """The names of the agent's WireGuard interfaces."""
        gateway = [self.gateway_interface] if self.gateway_interface else []
        return (self.control_interface, self.data_interface, *gateway)


class BareHost(_Entry):
    """A host that has not joined: ``wgmap-agent join --state-dir DIR`` in its namespace."""

    name: str
    netns: str
    underlay: tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, ...]
    state_dir: Path


class EtcdEntry(_Entry):
    """A member of etcd."""

    name: str
    netns: str
    pid: int | None
    endpoint: str  # HOST:PORT, for clients


class GroupEntry(_Entry):
    """A group whose members are gateways."""

    name: str
    address: ipaddress.IPv4Address  # the floating one
    port: int  # for devices
    prefixes: tuple[ipaddress.IPv4Network | ipaddress.IPv6Network, ...]
    members: tuple[str, ...]
    key: str  # the gateway's public key
    is_exit: bool
    home_netns: str  # of the NAT in front of the devices
    internet_netns: str  # of the host with the addresses ``topology.PUBLIC``
    lan_netns: str | None  # of the host with the address ``topology.PRINTER``


class DeviceEntry(_Entry):
    """A machine that runs wg-quick; its addresses are those in the overlay, IPv4 first."""

    name: str
    netns: str
    addresses: tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, ...]
    interface: str
    file: Path


class Inventory(_Entry):
    """The content of ``lab.json``: all hosts, addresses and processes of a running lab."""

    servers: tuple[ServerEntry, ...]
    agents: tuple[AgentEntry, ...]
    nats: tuple[NatGroup, ...] = ()
    hosts: tuple[BareHost, ...] = ()
    etcd: tuple[EtcdEntry, ...] = ()  # empty with the embedded engine
    groups: tuple[GroupEntry, ...] = ()  # at most one
    devices: tuple[DeviceEntry, ...] = ()
    is_signed: bool = False
    signed_agents: int = 0
    underlay_bridge: UnderlayBridge

    @property
    def members(self) -> tuple[HostEntry, ...]:
        """The entries of all servers, followed by those of all agents."""
        return (*self.servers, *self.agents)

    def server(self, name: str) -> ServerEntry:
        """Find a server; raises NotFoundError."""
        return _named(self.servers, name, "server")

    def agent(self, name: str) -> AgentEntry:
        """Find an agent; raises NotFoundError."""
        return _named(self.agents, name, "agent")

    def device(self, name: str) -> DeviceEntry:
        """Find a device; raises NotFoundError."""
        return _named(self.devices, name, "device")


def _named(entries: tuple[EntryT, ...], name: str, kind: str) -> EntryT:
    for entry in entries:
        if entry.name == name:
            return entry
    raise NotFoundError(f"no {kind} {name!r} in this lab")


def read(path: Path) -> Inventory:
    """Read ``lab.json``; raises NotFoundError or LabError."""
    try:
        return Inventory.model_validate_json(path.read_bytes())
    except FileNotFoundError as error:
        raise NotFoundError(f"no lab in {path.parent}: there is no {path.name}") from error
    except (OSError, ValidationError) as error:
        raise LabError(f"{path}: {error}") from error


def write(path: Path, inventory: Inventory) -> None:
    """Replace ``lab.json`` atomically; raises OSError."""
    text = json.dumps(inventory.model_dump(mode="json"), indent=2)
    temporary = path.with_suffix(".json.new")
    temporary.write_text(f"{text}\n")
    temporary.replace(path)
