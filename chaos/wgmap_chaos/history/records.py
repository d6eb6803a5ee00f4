"""The record types of a history. All times are seconds of ``wgmap.clock.now`` on one machine."""

from collections.abc import Collection
from enum import StrEnum
from typing import Annotated, Literal, TypeAlias

from pydantic import BaseModel, ConfigDict, Field

from wgmap_chaos.history.effect import Effect

CONVERGENCE = "recovery"  # the operation of each ``Attempt`` to find the lab recovered
CONTACT = "first contact"  # likewise, of two agents
CROWD = "crowd"  # who is ``Late`` if the process of the simulated hosts is


class Outcome(StrEnum):
    """Whether a request succeeded, certainly failed, or has an unknown result."""

    OK = "ok"  # it was answered
    FAIL = "fail"  # it certainly has no effect
    UNKNOWN = "unknown"  # no answer: it may have taken effect, or still may


class Op(StrEnum):
    """The type of a recorded request, such as a lookup, a registration or a revocation."""

    REGISTER = "register"  # value: its number; result: the number in force afterwards
    LOOKUP = "lookup"  # result: the number shown, 0 for no mapping
    REFRESH = "refresh"  # the same, linearizable
    CHECK = "check"  # result: the number that a client without notifications then held as confirmed
    TRESPASS = "trespass"  # a lookup in another tenant than the client's own
    NOTIFIED = "notified"  # the client was notified that result is in force
    ENROL = "enrol"  # key: the peer's name
    REVOKE = "revoke"
    BACKUP = "backup"
    RENEW = "renew"  # all certificates of a tenant; key: its name
    OPEN = "open"  # a policy that allows a port; key: the port
    CLOSE = "close"  # a policy that does not


class FlowRole(StrEnum):
    """Whether the policies allow a test flow always, at times, or never."""

    DATA = "data"  # Every policy allows it.
    TOGGLED = "toggled"  # ``Op.OPEN`` allows it, and so does the first policy.
    FORBIDDEN = "forbidden"  # No policy allows it.


def eid_key(eid: object, tenant: int) -> str:
    """Return the string that names an EID in the history, such as ``[2]10.66.0.1`` in tenant 2."""
    return f"[{tenant}]{eid}" if tenant else str(eid)


class _Record(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class Fleet(_Record):
    """The further parameters of a run whose simulated clients stand for an ISP's hosts."""

    tenants: int  # with the default one
    responders: int  # of each server
    contacts_per_hour: float  # of each host
    moves_per_day: float
    cores: int  # of the machine, which all servers and the hosts share


class Run(_Record):
    """The first record of a history: the parameters of the chaos run."""

    kind: Literal["run"] = "run"
    command: str  # repeats the run; ``ROUNDS=`` after it chooses other rounds
    commit: str
    seed: int
    engine: str = "embedded"
    servers: int
    agents: int
    clients: int
    fleet: Fleet | None = None
    operations: tuple[Op, ...] = ()  # that the load tries all the time
    probes: bool = False  # whether probe clients ran; their names start with p
    load: float = 0.0  # the load average at the start
    begun: float
    staleness_s: float
    minimums: dict[str, int] = {}  # checker -> the least that it must have checked
    left_out: tuple[str, ...] = ()  # faults that this machine or lab cannot inject, with reasons

    @property
    def server_names(self) -> list[str]:
        """The names of the lab's servers."""
        return [f"ms{number}" for number in range(1, self.servers + 1)]


class Round(_Record):
    """One cycle of a chaos run, from the injection of its faults until the lab has recovered.

    The first and the last round of a run have no faults, and the number 0.
    """

    kind: Literal["round"] = "round"
    number: int
    begun: float
    ended: float


class Fault(_Record):
    """A fault that was injected."""

    kind: Literal["fault"] = "fault"
    round: int
    name: str
    effect: Effect
    begun: float
    effective: float  # when its effect was verified


class Stage(_Record):
    """One phase of a round of faults: the time while they are active (hold), or the recovery."""

    kind: Literal["stage"] = "stage"
    round: int
    is_hold: bool
    begun: float
    due: float  # The stage waits for the changes up to this time, and for the traffic after it.
    ended: float


class Abort(_Record):
    """The error that has ended a run early."""

    kind: Literal["abort"] = "abort"
    at: float
    round: int
    error: str
    is_stuck: bool  # whether a wait has passed the limit; otherwise the harness has failed


class Call(_Record):
    """One request of a simulated client or an operator to a server, with its times and result."""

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
    """A request that a test client sent behind schedule: a delay of the harness, not of wgmap."""

    kind: Literal["late"] = "late"
    who: str
    at: float
    by_s: float


class Attempt(_Record):
    """One try of a test operation, such as a tunnel setup, that must eventually succeed."""

    kind: Literal["attempt"] = "attempt"
    operation: str
    subject: str = ""
    hosts: tuple[str, ...] = ()  # that it needs besides a quorum
    gateways: tuple[str, ...] = ()  # of which it needs the one with the floating address
    begun: float
    ended: float
    error: str = ""  # empty after a success


class Flow(_Record):
    """A steady stream of packets through the overlay."""

    kind: Literal["flow"] = "flow"
    name: str
    source: str
    target: str
    role: FlowRole = FlowRole.DATA
    gateways: tuple[str, ...] = ()  # one of which carries it
    witness: str = ""  # if it can be forbidden: an allowed flow through the same filter
    interval_s: float
    is_relayed: bool = False  # whether the networks of its ends allow no direct path
    exit_bytes: int = 0  # that each packet, and each echo, adds to the usage of the shared exit

    def touches(self, hosts: Collection[str]) -> bool:
        """Return whether one of these hosts is an end or a gateway of the flow."""
        return not {self.source, self.target, *self.gateways}.isdisjoint(hosts)


class Packets(_Record):
    """The send and arrival times of the test flows' latest packets, by the name of the flow."""

    kind: Literal["packets"] = "packets"
    sent: dict[str, tuple[float, ...]]
    arrived: dict[str, tuple[tuple[float, float], ...]]  # the times of sending and of arrival


class RepeatedHandshake(_Record):
    """An initiation of a data tunnel that WireGuard has sent again after its timeout."""

    kind: Literal["repeated handshake"] = "repeated handshake"
    host: str
    at: float


class Resets(_Record):
    """How often an agent has reset its current tunnels without the other agent's agreement."""

    kind: Literal["resets"] = "resets"
    agent: str
    counts: dict[str, int]  # by the other agent. Hostile peers never consent, and are left out.


class TunnelKeys(_Record):
    """The preshared keys of a tunnel that is up at both ends after a recovery."""

    kind: Literal["tunnel keys"] = "tunnel keys"
    at: float
    hashes: dict[str, str | None]  # by agent; None if its interface has no key for the other

    @property
    def is_agreed(self) -> bool:
        """Whether both ends have the same key, or both have none."""
        return len(set(self.hashes.values())) == 1


class Unlocked(_Record):
    """One unlock of a device, and its packets in both directions until just before the next."""

    kind: Literal["unlocked"] = "unlocked"
    device: str
    deadline: float  # at the latest: its duration after the answer
    sent: tuple[float, ...]
    passed: tuple[float, ...]  # the send times of those that have arrived


class Session(_Record):
    """A WireGuard session between two agents, as the data interface of one of them shows it."""

    kind: Literal["session"] = "session"
    at: float  # when it was first seen
    agent: str
    peer: str
    has_key: bool  # The interface has a preshared key for the peer.


class Load(_Record):
    """A sample of the CPU load, and the rate to which the harness throttled its workload."""

    kind: Literal["load"] = "load"
    at: float
    cpu_percent: float
    share: float  # of the scenario's rates, at which the load runs from now on


class Subscribed(_Record):
    """A sample of how many simulated hosts would learn of a move of their contacts.

    A host counts if it is registered, and has a subscription to each peer at a live server.
    A server is live if it answers with authority, and has not restarted since it accepted the
    subscription. So the hosts of a dead server do not count, even before they notice. A host that
    counts is judged again only when the live servers change (``workloads.census``).
    """

    kind: Literal["subscribed"] = "subscribed"
    time: float
    hosts: int  # that were enrolled before the first round, without the revoked ones
    subscribed: int  # those of them that count
    peers: int = 0  # that all these hosts hold together
    fewest_peers: int = 0  # of any of them


class NameQuery(_Record):
    """The answer to a DNS query, on an agent's host, for the IPv4 address of a peer."""

    kind: Literal["name"] = "name"
    source: str
    target: str
    begun: float
    ended: float
    expected: str
    addresses: tuple[str, ...]  # empty for a denial


class FeedRead(_Record):
    """A server's answer to a request for the events after the last one that was read."""

    kind: Literal["feed"] = "feed"
    server: str
    begun: float
    events: tuple[tuple[int, str, str], ...] = ()  # number, kind and subject
    error: str = ""  # the reason for a refusal


class Usage(_Record):
    """One reading of the byte counters of the tenant that uses the shared gateway."""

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
    revoked_at: float  # when the revocation was acknowledged, and its number known
    revocation: int  # its number


class Volley(_Record):
    """A burst of copies of one request or message that the hostile tenant has sent."""

    kind: Literal["volley"] = "volley"
    attack: str
    at: float
    statuses: dict[int, int] = {}  # of requests: HTTP status, or 0 for no answer -> count
    error: str = ""  # empty if a server has done the work that the attack aims at


class Leadership(_Record):
    """The leader as one server sees it."""

    kind: Literal["leadership"] = "leadership"
    server: str
    at: float
    leader: str | None
    term: int | None  # None on etcd


class DeviceDump(_Record):
    """The hostile peers on an agent's WireGuard data interface at one time."""

    kind: Literal["dump"] = "dump"
    agent: str
    at: float  # just before the interface was read
    ended: float
    last_revocation: int  # the number that the agent had saved before that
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
    run_delay_s: float = 0.0  # its main thread's total wait for a CPU


class ServerLoad(_Record):
    """One reading of the work that a map server has done."""

    kind: Literal["server load"] = "server load"
    server: str
    at: float
    cpu_s: float  # of all its processes so far, including wireguard-go and those that have ended
    messages: int | None  # that its present responders have served; None if it does not answer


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
    at: float
    index: int
    digest: str


Record: TypeAlias = Annotated[
    Run
    | Round
    | Stage
    | Abort
    | Call
    | Late
    | Fault
    | Flow
    | Packets
    | Attempt
    | RepeatedHandshake
    | Resets
    | TunnelKeys
    | Unlocked
    | Session
    | Load
    | Subscribed
    | NameQuery
    | FeedRead
    | Usage
    | HostilePeer
    | Volley
    | Leadership
    | DeviceDump
    | Sample
    | ServerLoad
    | Vanished
    | Logged
    | Final
    | Digest,
    Field(discriminator="kind"),
]
