"""The record types of a history. All times are seconds of ``wgmap.clock.now`` on one machine."""

from enum import StrEnum
from typing import Annotated, Literal, TypeAlias

from pydantic import BaseModel, ConfigDict, Field


class Outcome(StrEnum):
    """The result of a call, as far as the caller knows."""

    OK = "ok"  # it was answered
    FAIL = "fail"  # it certainly has no effect
    UNKNOWN = "unknown"  # no answer: it may have taken effect, or still may


class Op(StrEnum):
    """The operation of a call."""

    REGISTER = "register"  # value: its number; result: the number in force afterwards
    LOOKUP = "lookup"  # result: the number shown, 0 for no mapping
    REFRESH = "refresh"  # the same, linearizable
    TRESPASS = "trespass"  # a lookup in another tenant than the client's own
    NOTIFIED = "notified"  # the client was notified that result is in force
    ENROL = "enrol"  # key: the peer's name
    REVOKE = "revoke"
    BACKUP = "backup"
    ROTATE = "rotate"  # an agent's data key; key: the agent's name
    RENEW = "renew"  # all certificates of a tenant; key: its name
    OPEN = "open"  # a policy that allows a port; key: the port
    CLOSE = "close"  # a policy that does not


def eid_key(eid: object, tenant: int) -> str:
    """Return the key of the calls about an EID, such as ``[2]10.66.0.1`` in tenant 2."""
    return f"[{tenant}]{eid}" if tenant else str(eid)


class _Record(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class Run(_Record):
    """The header: the parameters of the run."""

    kind: Literal["run"] = "run"
    command: str  # repeats the run
    commit: str
    seed: int
    engine: str = "embedded"
    servers: int
    agents: int
    devices: tuple[str, ...] = ()  # their names
    gateways: tuple[str, ...] = ()  # the agents that are members of the group
    tenants: int = 0  # besides the default tenant
    attacks: tuple[str, ...] = ()  # of the hostile tenant, if there is one
    shared_gateway: bool = False
    names: bool = False  # whether names were queried
    events: bool = False  # whether the feed of events was read
    clients: int
    probes: bool = False  # whether probe clients ran; their names start with p
    minutes: float
    load: float = 0.0  # the load average at the start
    begun: float
    staleness_s: float
    converge_s: float  # the bounds of scenario.BoundsSection
    push_s: float
    data_grace_s: float
    rotation_gap_s: float = 0.5
    failover_s: float = 3.0
    wait_s: float = 5.0
    grown_mb: float
    grown_fds: int
    checkers: tuple[str, ...] = ()  # empty: all that apply to this lab


class Call(_Record):
    """One call of a client or an operator."""

    kind: Literal["call"] = "call"
    who: str  # the name of the caller
    op: Op
    key: str  # an EID (see ``eid_key``), or a name
    outcome: Outcome
    begun: float
    ended: float | None = None  # None if the outcome is unknown
    server: str | None = None  # the server that answered, or was asked last
    value: int | None = None
    result: int | None = None
    authoritative: bool | None = None
    is_foreign: bool = False  # whether the caller was shown the key of another tenant's client
    error: str = ""


class Late(_Record):
    """A call that a client started behind schedule, which is not the product's fault."""

    kind: Literal["late"] = "late"
    who: str
    at: float
    by_s: float


class Fault(_Record):
    """A fault, from the start of its injection to the verified end of its healing."""

    kind: Literal["fault"] = "fault"
    name: str
    targets: tuple[str, ...]  # hosts
    roles: tuple[str, ...] = ()  # the processes of those hosts that it may end
    data: bool = False  # whether it disturbs tunnels between agents
    is_outage: bool = False  # whether it keeps an agent from every quorum of servers
    is_failover: bool = False  # whether the group's address has moved to a working member
    revokes_device: bool = False  # whether its target is a device that is revoked meanwhile
    suspends_tenant: bool = False  # whether its targets, and no others, lose their tunnels
    begun: float
    effective: float  # when its effect was verified
    healing: float
    healed: float


class Flow(_Record):
    """A data flow over an established tunnel, packet by packet."""

    kind: Literal["flow"] = "flow"
    name: str
    source: str
    target: str
    begun: float
    ended: float
    interval_s: float
    sent: int
    is_relayed: bool = False  # whether the networks of its ends allow no direct path
    exit_bytes: int = 0  # that each packet, and each echo, adds to the usage of the shared exit
    lost: tuple[float, ...] = ()  # the send times of packets without an echo
    gaps: tuple[tuple[float, float], ...] = ()  # long periods without an echo


class Contact(_Record):
    """A first contact of two agents."""

    kind: Literal["contact"] = "contact"
    source: str
    target: str
    begun: float
    duration_s: float | None  # until the first reply; None: none came


class PortProbes(_Record):
    """The packets that one agent has sent to a UDP port of another, under access rules."""

    kind: Literal["ports"] = "ports"
    name: str  # of the path, as for a flow
    port: int
    is_toggled: bool  # If not, no policy allows the port. If so, the first one does.
    sent: tuple[float, ...]
    arrived: tuple[tuple[float, float], ...] = ()  # the times of sending and of arrival


class DeviceProbes(_Record):
    """The packets in one direction between a host and a device, which every policy allows."""

    kind: Literal["device probes"] = "device probes"
    name: str  # of the path, as for a flow
    device: str
    sent: tuple[float, ...]
    arrived: tuple[float, ...] = ()  # their times of sending


class Holding(_Record):
    """The members that have the group's address, and its holder as the servers know it."""

    kind: Literal["holding"] = "holding"
    begun: float
    ended: float
    owners: tuple[str, ...]
    holders: dict[str, str]  # authoritative server -> member, or "" for none


class NameQuery(_Record):
    """An application's query, on an agent's host, for the IPv4 address of a peer."""

    kind: Literal["name"] = "name"
    source: str
    target: str
    begun: float
    ended: float
    expected: str
    addresses: tuple[str, ...] | None  # empty for a denial; None for a failure or a timeout


class FeedRead(_Record):
    """A server's answer to a request for the events after the last one that was read."""

    kind: Literal["feed"] = "feed"
    server: str
    begun: float
    events: tuple[tuple[int, str, str], ...] = ()  # number, kind and subject
    error: str = ""  # the reason for a refusal


class Usage(_Record):
    """The totals of the shared gateway's tenant. The last record follows the final reports."""

    kind: Literal["usage"] = "usage"
    server: str
    at: float
    totals: dict[str, int]  # bytes, by counter


class HostilePeer(_Record):
    """The activity of a hostile peer between its enrolment and its revocation."""

    kind: Literal["hostile"] = "hostile"
    name: str
    sent: int  # datagrams
    accepted: int  # registrations whose acknowledgement it saw


class Volley(_Record):
    """The copies of one request or message that the hostile tenant has sent at once."""

    kind: Literal["volley"] = "volley"
    attack: str
    at: float
    statuses: dict[int, int] = {}  # of requests: HTTP status, or 0 for no answer -> count
    error: str = ""  # empty if a server has done the work that the attack aims at


class BystanderChange(_Record):
    """A change by an honest tenant's token or router."""

    kind: Literal["bystander"] = "bystander"
    what: str
    begun: float
    ended: float
    error: str = ""


class Leadership(_Record):
    """The leader as one server sees it."""

    kind: Literal["leadership"] = "leadership"
    server: str
    at: float
    leader: str | None
    term: int | None  # None on etcd


class DeviceDump(_Record):
    """The hostile peers on an agent's data device."""

    kind: Literal["dump"] = "dump"
    agent: str
    at: float  # just before the device was read
    prefixes: dict[str, int]  # name of a hostile peer -> number of its allowed IPs
    sessions: tuple[str, ...] = ()  # those of them that have completed a handshake


class Sample(_Record):
    """The resource usage of a process."""

    kind: Literal["sample"] = "sample"
    at: float
    host: str
    role: str
    pid: int
    rss_mb: float
    fds: int
    run_delay_s: float = 0.0  # for which its main thread has waited for a core, since its start


class Vanished(_Record):
    """A process that has exited or was replaced."""

    kind: Literal["vanished"] = "vanished"
    host: str
    role: str
    pid: int
    seen: float  # when it was last seen
    missed: float  # when it was first missing


class Logged(_Record):
    """The start and the last line of a traceback in a daemon's log."""

    kind: Literal["text"] = "text"
    host: str
    text: str


class Final(_Record):
    """The state of a server at the end of the run."""

    kind: Literal["final"] = "final"
    server: str
    index: int
    digest: str
    peers: dict[str, bool]  # name -> revoked
    numbers: dict[str, int]  # EID -> number of the registration that its responder shows


class Digest(_Record):
    """The hash of a server's state at one applied log index."""

    kind: Literal["digest"] = "digest"
    server: str
    index: int
    digest: str


class Settled(_Record):
    """The time from the last heal until one condition of convergence held."""

    kind: Literal["settled"] = "settled"
    what: str  # the name of the condition
    duration_s: float | None  # None after a timeout
    detail: str = ""


Record: TypeAlias = Annotated[
    Run
    | Call
    | Late
    | Fault
    | Flow
    | Contact
    | PortProbes
    | DeviceProbes
    | Holding
    | NameQuery
    | FeedRead
    | Usage
    | HostilePeer
    | Volley
    | BystanderChange
    | Leadership
    | DeviceDump
    | Sample
    | Vanished
    | Logged
    | Final
    | Digest
    | Settled,
    Field(discriminator="kind"),
]
