"""The schema of the server's configuration file (TOML).

The docstrings of the sections and their keys become docs/reference/configuration.md.
"""

import ipaddress
import ssl
from pathlib import Path
from typing import Annotated, Literal, NamedTuple, Self

from pydantic import Field, StringConstraints, model_validator

from wgmap.addresses import (
    CONTROL_PREFIX_LENGTH,
    MAX_ENDPOINTS,
    HostPort,
)
from wgmap.config import (
    DocumentedSection,
    EndpointField,
    HostPortField,
    InterfaceField,
    KeyField,
    ListenField,
    NameField,
    Network6Field,
    NetworkField,
    Section,
    explained,
)
from wgmap.errors import ConfigError
from wgmap.identifiers import TenantId
from wgmap.lisp.messages import LISP_PORT

CONTROL_PORT = 51822
MESH_PORT = 51821
RAFT_PORT = 4343
ETCD_PORT = 2379
MAX_RESPONDERS = 8
NO_MESH = 0  # the mesh port of a server on etcd
DEFAULT_STATE_DIR = Path("/var/lib/wgmap")
DEFAULT_OVERLAY = (ipaddress.IPv4Network("10.66.0.0/16"), ipaddress.IPv6Network("fd66::/64"))
Port = Annotated[int, Field(gt=0, lt=65536)]
Megabytes = Annotated[int, Field(gt=0, le=4000)]  # nft counts bytes in 32 bits
Word = Annotated[str, StringConstraints(min_length=1)]
Issuer = Annotated[
    str, StringConstraints(pattern=r"^https://[^\s?#]+$"), explained("must be https://HOST[/PATH]")
]


class ServerSection(DocumentedSection):
    """``[server]``: this server's name, endpoints, state directory and staleness bound."""

    name: NameField
    """Name of this server. It can't be changed after `wgmap-server init` or `join`."""
    state_dir: Path
    """Directory of the private keys and, without `[etcd]`, of the log and its snapshots."""
    endpoints: tuple[HostPortField, ...] = Field(default=(), max_length=MAX_ENDPOINTS)
    """Addresses or DNS names at which hosts and the other servers reach this server, in the order
    in which they try them. A port is needed only if it is not `control.port`."""
    admin_socket: Path = Path("/run/wgmap/admin.sock")
    """Unix socket on which the server answers `wgmap`; only its owner can open it."""
    staleness_s: float = Field(default=1.0, gt=0.1, le=60)
    """No authoritative answer is older than this many seconds."""
    offline_after_s: float = Field(default=120.0, ge=5, le=86400)
    """A host or device is offline after this many seconds without a packet, and a host also
    after ten minutes without a message of its agent. Keep it above four times the hosts'
    `control.keepalive_s`, and equal on all servers."""
    responders: int = Field(default=1, ge=1, le=MAX_RESPONDERS)
    """Number of processes that answer the agents. Each serves a part of the tenants on one core,
    and keeps all tables in its memory."""


class ControlSection(DocumentedSection):
    """``[control]``: the WireGuard interface to the agents, or an unprotected listener."""

    interface: InterfaceField = "wgm-ctl"
    """Name of the interface."""
    port: Port = CONTROL_PORT
    """UDP port on the underlay."""
    prefix: Network6Field = ipaddress.IPv6Network("fd77:676d:6170::/64")
    """Prefix of all control addresses, a /64. It can't be changed after the cluster is created."""
    also_port: Port | None = None
    """A second UDP port, for agents whose networks block the first; 443 is often open."""
    tls_port: Port | None = None
    """TCP port for agents whose networks block all UDP. They connect to 443, so another value needs
    port forwarding."""
    tls_certificate: Path | None = None
    """File of a certificate chain for `tls_port` (PEM); absent: a self-signed one. Agents accept
    any, but a firewall that inspects TLS may not."""
    tls_key: Path | None = None
    """File of its private key (PEM)."""
    relay: bool = True
    """Relay WireGuard packets between agents whose NATs allow no direct path."""
    relay_ports: tuple[Port, ...] = Field(default=(51820,), min_length=1, max_length=64)
    """Data ports of agents. The relay forwards only UDP from and to these ports."""
    relay_rate: Megabytes = 10
    """Limit on the relayed traffic from one agent, in megabytes per second."""
    relay_total: Megabytes = 50
    """Limit on the relayed traffic from all agents together, in megabytes per second. Those of
    one tenant get a quarter of it."""
    insecure_listen: EndpointField | None = None
    """ADDRESS:PORT to serve LISP on without WireGuard; for load tests and plain LISP clients.
    Such a server has no mesh, so no other can join it."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.prefix.prefixlen != CONTROL_PREFIX_LENGTH:
            raise ValueError("prefix must be a /64")
        if LISP_PORT in self.relay_ports:
            raise ValueError(
                f"relay_ports must not include {LISP_PORT}, which would open each agent's LISP "
                "socket to other hosts; give those agents another data.port"
            )
        if (self.tls_certificate is None) != (self.tls_key is None):
            raise ValueError("tls_certificate and tls_key go together")
        if self.tls_certificate and not self.tls_port:
            raise ValueError("tls_certificate needs tls_port")
        if self.tls_port and self.insecure_listen:
            raise ValueError("tls_port carries control tunnels, which insecure_listen switches off")
        return self


class MeshSection(DocumentedSection):
    """``[mesh]``: the WireGuard interface between servers. With ``[etcd]`` there is none."""

    interface: InterfaceField = "wgm-mesh"
    """Name of the interface."""
    port: Port = MESH_PORT
    """UDP port on the underlay."""
    raft_port: Port = RAFT_PORT
    """TCP port of the Raft log inside the mesh; the same on all servers."""
    election_timeout_s: float = Field(default=0.4, ge=0.4, le=8)
    """Seconds for which a leader may be silent before it is replaced; the same on all servers.
    Raise it on machines that stall. Slow disks and long round trips raise it by themselves."""
    snapshot_entries: int = Field(default=50_000, ge=200, le=1_000_000)
    """Entries of the log after which this server writes a snapshot. It keeps a tenth of them for
    servers that lag; one that lags further gets the snapshot."""
    peers: dict[NameField, HostPortField] = Field(default={})
    """`NAME = "HOST[:PORT]"`: an extra address at which to try another server, with its
    `mesh.port`. It is needed only when a majority of the servers get new addresses at once."""


class EtcdTls(NamedTuple):
    """The contents of the three PEM files of ``[etcd]``."""

    ca: bytes
    certificate: bytes
    key: bytes


class EtcdSection(DocumentedSection):
    """``[etcd]``: keeps the log in an existing etcd cluster, and not on the servers' disks."""

    endpoints: tuple[HostPortField, ...] = Field(min_length=1, max_length=16)
    """`HOST[:PORT]` of each member of etcd. The default port is 2379."""
    prefix: Annotated[str, StringConstraints(max_length=200)] = "/wgmap/"
    """Prefix of all keys, ending in `/`. Each cluster needs its own, and it can't be changed."""
    ca: Path
    """File of the CA that has signed etcd's certificates (PEM)."""
    certificate: Path
    """File of the client certificate (PEM). Its common name is this server's own etcd user."""
    key: Path
    """File of its private key (PEM). The three files are required even on loopback, because
    whoever can write to etcd owns the cluster."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if not self.prefix.endswith("/"):
            raise ValueError(f'prefix must end in "/", as in "{self.prefix}/"')
        return self

    @property
    def members(self) -> tuple[HostPort, ...]:
        """The endpoints, each with its port."""
        return tuple(dict.fromkeys(host.with_default_port(ETCD_PORT) for host in self.endpoints))

    def read_tls(self) -> EtcdTls:
        """Read and check the three files. Raises ConfigError."""
        try:
            tls = EtcdTls(*map(Path.read_bytes, (self.ca, self.certificate, self.key)))
        except OSError as error:
            raise ConfigError(f"{error.filename}: {error.strerror}") from error
        # gRPC would report an invalid file only as a failed connection.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            context.load_verify_locations(self.ca)
        except OSError as error:
            raise ConfigError(f"etcd.ca: {self.ca} has no certificate in PEM format") from error
        try:
            context.load_cert_chain(self.certificate, self.key, password="")
        except OSError as error:
            problem = "are not a certificate and its unencrypted key in PEM format"
            raise ConfigError(f"{self.certificate} and {self.key} {problem}") from error
        return tls


class OverlaySection(DocumentedSection):
    """``[overlay]``: the address space inside the tunnels, which agents route and accept."""

    prefixes: tuple[NetworkField, ...] = DEFAULT_OVERLAY
    """Prefixes of the overlay. Only `wgmap-server init` reads them; later see `wgmap tenant`."""


class MetricsSection(DocumentedSection):
    """``[metrics]``: the listener for Prometheus and health checks."""

    listen: ListenField | None = None
    """Path of a unix socket, or ADDRESS:PORT. Without it there are no metrics. `wgmap-server init`
    and `join` write 127.0.0.1:9342. Other machines need the token in `server.metrics-token` beside
    this file."""


class BackupSection(DocumentedSection):
    """``[backup]``: the daily backups, in the subdirectory ``backups`` of the state directory."""

    keep: int = Field(default=7, ge=0, le=1000)
    """Number of backups that are kept. 0 switches them off, and their alert too."""
    encrypt_to: KeyField | None = None
    """WireGuard public key to which each backup is encrypted as a whole. Only then does a backup
    include this server's private keys."""


class OidcRole(DocumentedSection):
    """``[[admin.oidc.roles]]``: maps ID token claims to roles. The first matching entry applies."""

    claim: Word = "groups"
    """Name of a claim of the ID token. People must not be able to set it themselves."""
    value: Word
    """The entry matches if the claim is this text, or a list that has it."""
    role: Literal["read", "operate", "admin"]
    """The role that a matching user gets, as for an API token."""
    tenant: NameField | None = None
    """Name of the only tenant that the person sees; absent: the whole cluster."""
    instance_id: TenantId | None = Field(default=None, ge=0, lt=1 << 32)
    """That tenant's instance ID, as in `wgmap tenant show`; required with `tenant`. It keeps the
    entry from opening a later tenant of the same name."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if (self.tenant is None) != (self.instance_id is None):
            raise ValueError("tenant and instance_id go together; wgmap tenant show has both")
        return self


class ProviderSection(DocumentedSection):
    """An OpenID Connect provider, and this cluster's client there."""

    issuer: Issuer
    """URL of the provider, exactly as in the claim `iss`."""
    client_id: Word
    """ID of this cluster's public client at the provider, and so the audience of ID tokens."""
    scopes: tuple[Word, ...] = ("email", "profile")
    """Scopes that clients ask for, besides `openid`."""
    name_claim: Word = "email"
    """The claim that names a person in the audit trail. `email` needs `email_verified`."""
    ca: Path | None = None
    """File of the CA of the provider's certificate (PEM); absent: the system's CAs."""


class OidcSection(ProviderSection):
    """``[admin.oidc]``: lets people sign in to the API with an OpenID Connect provider."""

    roles: tuple[OidcRole, ...] = Field(min_length=1)


class UsersSection(ProviderSection):
    """``[admin.users]``: lets the owners of devices sign in to unlock them. It gives no role."""

    page: Issuer
    """URL of the owners' page, which ends with `/my/`, and is the client's redirect URI."""
    tenant_claim: Word
    """The claim that names a person's organization, as in `wgmap tenant set --users`. Only the
    operator may be able to set it."""
    acr: Word | None = None
    """The claim `acr` of a sign-in with a second factor. The page asks for it."""
    amr: Word | None = None
    """Or else the method that the claim `amr` must list, such as `mfa` or `otp`."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if (self.acr is None) == (self.amr is None):
            raise ValueError("give either acr or amr, by which a second factor is recognised")
        if not self.page.endswith("/my/"):
            raise ValueError("page must end with /my/")
        return self


class AdminSection(DocumentedSection):
    """``[admin]``: the admin API over TCP, with TLS and tokens; see `wgmap-server open-api`."""

    listen: EndpointField | None = None
    """ADDRESS:PORT; requires the other two keys."""
    certificate: Path | None = None
    """File of the certificate chain (PEM)."""
    key: Path | None = None
    """File of its private key (PEM, mode 0600)."""
    oidc: OidcSection | None = None
    users: UsersSection | None = None

    @model_validator(mode="after")
    def _check(self) -> Self:
        values = (self.listen, self.certificate, self.key)
        if any(values) and not all(values):
            raise ValueError("listen, certificate and key go together")
        if self.oidc and self.users and self.oidc.client_id == self.users.client_id:
            raise ValueError(
                "users.client_id is also oidc.client_id, so a customer's token could get a role;"
                " give owners a client of their own"
            )
        return self

    def tls(self) -> ssl.SSLContext:
        """Return a TLS context with the certificate and its key. Raises ConfigError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION  # It would bypass the handshake rate limit.
        assert self.certificate is not None, "the section was checked"
        try:
            context.load_cert_chain(self.certificate, self.key, password="")
        except (OSError, ssl.SSLError) as error:
            # OpenSSL does not say which of the two files is at fault.
            reason = f"{error.strerror or error} ({self.certificate}, {self.key})"
            raise ConfigError(f"admin.certificate and admin.key: {reason}") from error
        return context


class ServerConfig(Section):
    """The whole configuration file."""

    server: ServerSection
    control: ControlSection = ControlSection()
    mesh: MeshSection = MeshSection()
    etcd: EtcdSection | None = None
    overlay: OverlaySection = OverlaySection()
    metrics: MetricsSection = MetricsSection()
    backup: BackupSection = BackupSection()
    admin: AdminSection = AdminSection()

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.admin.key is not None and self.admin.key == self.control.tls_key:
            raise ValueError(
                "control.tls_key is also admin.key, so the listener that anybody reaches could "
                "pose as the API; give it a certificate of its own, or none"
            )
        return self

    @property
    def mesh_port(self) -> int:
        """The mesh port that this server publishes to the cluster; NO_MESH if it uses etcd."""
        return NO_MESH if self.etcd else self.mesh.port
