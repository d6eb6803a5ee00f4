"""The server's configuration file (TOML)."""

import ipaddress
import ssl
from pathlib import Path
from typing import Annotated, Self

from pydantic import Field, model_validator

from wgmap.addresses import CONTROL_PREFIX_LENGTH, Endpoint, IPAddress
from wgmap.config import (
    Address6Field,
    AddressField,
    DocumentedSection,
    EndpointField,
    InterfaceField,
    KeyField,
    ListenField,
    NameField,
    Network6Field,
    NetworkField,
    Section,
)
from wgmap.errors import ConfigError

CONTROL_PORT = 51822
MESH_PORT = 51821
RAFT_PORT = 4343
Port = Annotated[int, Field(gt=0, lt=65536)]
Megabytes = Annotated[int, Field(gt=0, le=4000)]  # nft counts bytes in 32 bits


def check_unicast(*addresses: IPAddress) -> None:
    """See to it that each can be the address of a host; raises ValueError."""
    for one in addresses:
        if one.is_multicast or one.is_unspecified:
            raise ValueError(f"{one} is not a unicast address")


class ServerSection(DocumentedSection):
    """``[server]``: who this server is and where its state lies."""

    name: NameField
    """Name of this server, as in the bootstrap section."""
    state_dir: Path
    """Folder of the Raft log, its snapshots and the private keys."""
    admin_socket: Path = Path("/run/wgmap/admin.sock")
    """Unix socket on which the server answers `wgmap`; only its owner can open it."""
    staleness_s: float = Field(default=1.0, gt=0.1, le=60)
    """No authoritative answer is older than this many seconds."""


class ControlSection(DocumentedSection):
    """``[control]``: the WireGuard interface that agents reach, or an unprotected listener."""

    interface: InterfaceField = "wgm-ctl"
    """Name of the interface."""
    port: Port = CONTROL_PORT
    """UDP port on the underlay."""
    prefix: Network6Field = ipaddress.IPv6Network("fd77:676d:6170::/64")
    """Prefix of all control addresses, a /64. It can't be changed later: they derive from it."""
    also_port: Port | None = None
    """A second UDP port, for networks that let only this one out; 443 is often open."""
    relay: bool = True
    """Pass on WireGuard packets between agents whose NATs allow no direct path."""
    relay_ports: tuple[Port, ...] = Field(default=(51820,), min_length=1, max_length=64)
    """Data ports of agents. The relay passes only UDP from and to these ports."""
    relay_rate: Megabytes = 10
    """Most that one agent can send through the relay, in megabytes per second."""
    relay_total: Megabytes = 50
    """Most that all agents together can send through the relay, in megabytes per second."""
    insecure_listen: EndpointField | None = None
    """ADDRESS:PORT to serve LISP on without WireGuard; for load tests and plain LISP clients."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.prefix.prefixlen != CONTROL_PREFIX_LENGTH:
            raise ValueError("prefix must be a /64")
        return self


class MeshSection(DocumentedSection):
    """``[mesh]``: the WireGuard interface between servers; absent on a single server."""

    interface: InterfaceField = "wgm-mesh"
    """Name of the interface."""
    port: Port = MESH_PORT
    """UDP port on the underlay."""
    raft_port: Port = RAFT_PORT
    """TCP port of the Raft log, inside the mesh."""


class BootstrapServer(DocumentedSection):
    """``[[bootstrap.server]]``: a server of the first set; read only while the state is empty."""

    name: NameField
    """Name of the server in the cluster."""
    mesh_key: KeyField
    """Public key of its mesh interface."""
    control_key: KeyField
    """Public key of its control interface."""
    endpoint: EndpointField | AddressField
    """Its underlay address, with the port of its control interface where that is another one."""
    mesh_address: AddressField
    """Its address in the mesh."""
    control_address: Address6Field
    """Its address for agents."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        check_unicast(self.underlay, self.mesh_address, self.control_address)
        return self

    @property
    def underlay(self) -> IPAddress:
        """The underlay address without a port."""
        return self.endpoint.address if isinstance(self.endpoint, Endpoint) else self.endpoint


class BootstrapSection(DocumentedSection):
    """``[bootstrap]``: what an empty cluster starts from."""

    server: tuple[BootstrapServer, ...] = ()
    """The first servers; the same on all of them."""


class OverlaySection(DocumentedSection):
    """``[overlay]``: the address space inside the tunnels; what agents route and accept."""

    prefixes: tuple[NetworkField, ...] = ()
    """Prefixes of the overlay. Read only while the state is empty; later see `wgmap instance`."""


class MetricsSection(DocumentedSection):
    """``[metrics]``: where Prometheus and health checks get their answers."""

    listen: ListenField | None = None
    """Path of a unix socket, or ADDRESS:PORT. Without it there are no metrics."""


class AdminSection(DocumentedSection):
    """``[admin]``: the admin API over TCP, with TLS and tokens; absent: the unix socket alone."""

    listen: EndpointField | None = None
    """ADDRESS:PORT; requires the other three keys."""
    certificate: Path | None = None
    """File of the certificate chain (PEM)."""
    key: Path | None = None
    """File of its private key (PEM, mode 0600)."""
    tokens: Path | None = None
    """File of `wgmap token create` (mode 0600). It is read again when it changes."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        keys = self.listen, self.certificate, self.key, self.tokens
        if any(keys) and not all(keys):
            raise ValueError("listen, certificate, key and tokens go together")
        return self

    def tls(self) -> ssl.SSLContext:
        """Load the certificate and its key; raises ConfigError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        assert self.certificate is not None, "the section was checked"
        try:
            context.load_cert_chain(self.certificate, self.key, password="")
        except (OSError, ssl.SSLError) as error:
            raise ConfigError(
                f"admin.certificate and admin.key: {error.strerror or error}"
            ) from error
        return context


class ServerConfig(Section):
    """The whole file."""

    server: ServerSection
    control: ControlSection = ControlSection()
    mesh: MeshSection | None = None
    bootstrap: BootstrapSection = BootstrapSection()
    overlay: OverlaySection = OverlaySection()
    metrics: MetricsSection = MetricsSection()
    admin: AdminSection = AdminSection()

    @property
    def own(self) -> BootstrapServer | None:
        """What the bootstrap section says of this server."""
        return next((one for one in self.bootstrap.server if one.name == self.server.name), None)

    @model_validator(mode="after")
    def _check(self) -> Self:
        names = [server.name for server in self.bootstrap.server]
        for field in ("name", "mesh_key", "control_key", "mesh_address", "control_address"):
            if len({getattr(server, field) for server in self.bootstrap.server}) != len(names):
                raise ValueError(f"bootstrap.server: two servers with one {field}")
        if names and self.server.name not in names:
            raise ValueError(f"server.name {self.server.name!r} is not among bootstrap.server")
        if len(names) > 1 and self.mesh is None:
            raise ValueError("several bootstrap servers require a [mesh] section")
        return self
