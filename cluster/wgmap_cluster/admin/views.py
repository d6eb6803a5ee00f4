"""What operators see, as the JSON objects of the admin API: unknown values are null."""

import base64
import ipaddress
from collections.abc import Iterable

from typing_extensions import TypedDict

from wgmap.addresses import prefix_from_bytes
from wgmap.errors import UnavailableError
from wgmap.lisp.messages import AuthAlgorithm
from wgmap_cluster.state.commands import Reason
from wgmap_cluster.state.rows import Audit, Locator, Mapping, Peer, Revocation
from wgmap_cluster.state.state import State

LISP_AUTH = {"sha256": AuthAlgorithm.HMAC_SHA256_128, "sha1": AuthAlgorithm.HMAC_SHA1}
LISP_AUTH_NAMES = {int(algorithm): name for name, algorithm in LISP_AUTH.items()}


class PeerView(TypedDict):
    """A peer in ``wgmap peer list``."""

    name: str
    instance: int
    control_key: str | None  # null: a plain LISP client
    control_address: str
    prefixes: list[str]
    allowed_endpoints: list[str]
    registered: bool
    last_seen_s: float | None  # by the replicated clock; null: never
    revoked: bool


class LocatorView(TypedDict):
    """An endpoint of a mapping."""

    address: str
    port: int
    priority: int
    weight: int


class MappingView(TypedDict):
    """A mapping: whose it is, and in which instance."""

    instance: int
    peer: str
    prefix: str
    key: str | None
    version: int
    ttl_s: int
    endpoints: list[LocatorView]


class PeerDetailView(PeerView):
    """A peer in ``wgmap peer show``; its secret is not shown."""

    lisp_auth: str | None
    limit: int  # most prefixes and mappings
    revision: int  # rises with every change by an operator
    revocation: int | None  # number of its revocation
    cloned: str | None  # that two hosts have its keys, and where they are
    mappings: list[MappingView]


class SetView(TypedDict):
    """The answer to ``wgmap peer set``."""

    peer: PeerDetailView
    changed: bool  # false: it was so before


class ImportedView(TypedDict):
    """The answer to one batch of ``wgmap peer import``."""

    enrolled: int
    unchanged: int


class AuditView(TypedDict):
    """A row of ``wgmap audit``."""

    number: int
    time: str  # wall clock of the server that was asked
    clock_s: float  # replicated clock
    server: str
    operator: str
    action: str
    subject: str
    detail: str


class RevocationView(TypedDict):
    """A numbered revocation: what agents must drop."""

    number: int
    peer: str
    instance: int
    prefixes: list[str]
    key: str | None  # its last data public key


class RevocationsView(TypedDict):
    """What was revoked since a number; ``last`` is the newest one."""

    last: int
    more: bool  # ask again from the last number that is here
    revocations: list[RevocationView]


class InstanceView(TypedDict):
    """A virtual network in ``wgmap instance list``."""

    instance: int
    overlay: list[str]
    own_overlay: bool  # false: the cluster's
    peers: int
    mappings: int
    max_mappings: int
    early_packets: bool
    pool: list[str]  # of which hosts that join get addresses; empty: the overlay
    etag: int  # of its values: other values have another one


class AddedView(TypedDict):
    """The answer to ``wgmap peer add``."""

    peer: PeerView
    config: str
    changed: bool  # false: it was enrolled in the same way before


class RevokedView(TypedDict):
    """The answer to ``wgmap peer revoke``: which servers have applied it, and serve by it."""

    name: str
    duration_s: float  # until all had confirmed, or the wait was over
    confirmed: list[str]
    unconfirmed: list[str]


class ServerView(TypedDict):
    """A server in ``wgmap status``; the values of an unreachable one are null."""

    name: str
    state: str  # leader | follower | candidate | unreachable
    applied_index: int | None
    authoritative: bool | None
    reachable_agents: int | None
    version: str | None  # which one it runs


class MemberView(TypedDict):
    """A server in ``wgmap server list``; what the table does not have is null."""

    name: str
    leader: bool
    member: bool  # whether it votes
    connected: bool  # to the server that was asked
    endpoint: str | None
    mesh_address: str | None
    control_address: str | None
    mesh_key: str | None
    control_key: str | None


class ServerSetView(TypedDict):
    """``wgmap server list``, ``add`` and ``remove``."""

    leader: str | None
    servers: list[MemberView]


class LeaderView(TypedDict):
    """``wgmap server transfer-leader``."""

    leader: str
    previous_leader: str | None


class HealthView(TypedDict):
    """How the cluster is."""

    state: str  # healthy | degraded | unavailable
    text: str
    advice: str  # what to do; "": nothing


class ProblemView(TypedDict):
    """Something that is wrong, and what to do about it."""

    what: str
    since_s: float  # since the server that was asked first saw it
    fix: str


class StatusView(TypedDict):
    """``wgmap status``."""

    health: HealthView
    problems: list[ProblemView]  # the most urgent first
    leader: str | None
    term: int
    cluster_id: str | None
    servers: list[ServerView]
    peers: int
    revoked: int
    last_revocation: int  # number of the last one; 0: none yet
    mappings: int
    restoring: bool  # a backup is being restored: nobody can register


class RestoredView(TypedDict):
    """The answer to ``wgmap restore``."""

    cluster_id: str  # of this cluster
    backup_of: str  # cluster id
    backup_time: str
    backup_index: int
    peers: int
    mappings: int
    revoked: list[str]  # by the list that was given
    not_in_backup: list[str]  # names of that list
    servers_missing: list[str]  # in the backup, not in this cluster
    servers_rekeyed: list[str]  # in both, with another control key: agents need the new key


class DigestView(TypedDict):
    """The whole replicated state in one number; two servers are compared at one index."""

    applied_index: int
    digest: str  # hexadecimal


class ResolveView(TypedDict):
    """``wgmap resolve``; for people the mapping's ``prefix``, and ``peer``, its owner."""

    instance: int
    eid: str
    found: bool
    authoritative: bool
    version: int | None
    ttl_s: int | None
    key: str | None
    endpoints: list[LocatorView]
    prefix: str | None
    peer: str | None


def peer_name(state: State, number: int) -> str:
    """Return the name of a row's peer; raises UnavailableError where it is not restored yet."""
    if number not in state.peers:
        raise UnavailableError(Reason.RESTORING)
    return state.peers[number].name


def key_text(key: bytes) -> str | None:
    """Write a public key as WireGuard does; None where there is none."""
    return base64.b64encode(key).decode() if key else None


def prefix_texts(prefixes: Iterable[bytes]) -> list[str]:
    """Write prefixes."""
    return [str(prefix_from_bytes(prefix)) for prefix in prefixes]


def peer_view(row: Peer, state: State) -> PeerView:
    """Show a peer."""
    registration, clock = state.registrations.get(row.number), state.cluster.clock
    registered = registration is not None and registration.ttl_minutes > 0 and not row.revoked
    seen = None if registration is None else round(max(0.0, clock - registration.seen), 3)
    return {
        "name": row.name,
        "instance": row.instance,
        "control_key": key_text(row.control_key),
        "control_address": str(ipaddress.ip_address(row.control_address)),
        "prefixes": prefix_texts(row.prefixes),
        "allowed_endpoints": prefix_texts(row.allowed_endpoints),
        "registered": registered,
        "last_seen_s": seen,
        "revoked": row.revoked,
    }


def audit_view(row: Audit) -> AuditView:
    """Show what an operator did."""
    return {
        "number": row.number,
        "time": row.wall,
        "clock_s": round(row.clock, 3),
        "server": row.server,
        "operator": row.operator,
        "action": row.action,
        "subject": row.subject,
        "detail": row.detail,
    }


def revocation_view(row: Revocation, state: State) -> RevocationView:
    """Show a revocation."""
    return {
        "number": row.number,
        "peer": peer_name(state, row.peer),
        "instance": row.instance,
        "prefixes": prefix_texts(row.prefixes),
        "key": key_text(row.data_key),
    }


def locator_views(locators: Iterable[Locator]) -> list[LocatorView]:
    """Show endpoints in the order of their peer."""
    return [
        {
            "address": str(ipaddress.ip_address(locator.address)),
            "port": locator.port,
            "priority": locator.priority,
            "weight": locator.weight,
        }
        for locator in locators
    ]


def mapping_view(row: Mapping, state: State) -> MappingView:
    """Show a mapping."""
    return {
        "instance": row.instance,
        "peer": peer_name(state, row.peer),
        "prefix": str(prefix_from_bytes(row.prefix)),
        "key": key_text(row.data_key),
        "version": row.version,
        "ttl_s": 60 * row.ttl_minutes,
        "endpoints": locator_views(row.locators),
    }
