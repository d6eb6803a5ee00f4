"""What operators can do, whichever way they ask (today: the admin socket).

Reading is done on this server's state. Changing is a command of the replicated log; whether it
is allowed is decided where it is applied, so that every server decides alike.
"""

import asyncio
import ipaddress
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Annotated, TypeAlias

from pydantic import Field

from wgmap.addresses import prefix_to_bytes
from wgmap.clock import now
from wgmap.config import AddressField, NameField, NetworkField
from wgmap.errors import (
    ChangedError,
    ConfigError,
    ConflictError,
    LimitError,
    NotFoundError,
    UnavailableError,
    WgmapError,
)
from wgmap_cluster import agent_config
from wgmap_cluster.admin import views
from wgmap_cluster.admin.archive import Archive
from wgmap_cluster.admin.browsing import Browser
from wgmap_cluster.admin.contacts import Contacts
from wgmap_cluster.admin.events import EventHub
from wgmap_cluster.admin.health import Cluster, Health, summary
from wgmap_cluster.admin.invitations import Invitations
from wgmap_cluster.admin.metrics import AlertDrill, History
from wgmap_cluster.admin.requests import (
    Enrolment,
    Import,
    InstanceChange,
    InstanceNumber,
    Number,
    PeerChange,
)
from wgmap_cluster.admin.servers import Servers
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.log.interface import LogStatus, OperatorsLog, Outcome
from wgmap_cluster.state.audit import clones
from wgmap_cluster.state.cluster import tag
from wgmap_cluster.state.commands import (
    Command,
    CommandError,
    Done,
    Enrol,
    Origin,
    Reason,
    Refused,
    Revoke,
)
from wgmap_cluster.state.machine import Machine, digest
from wgmap_cluster.state.peers import peer_limit
from wgmap_cluster.state.registration import instance_limit, standing
from wgmap_cluster.state.rows import Instance, Peer
from wgmap_cluster.stream.messages import CountersView, no_counters
from wgmap_cluster.stream.proposer import Proposer, ServerNote

MAX_REVOCATIONS = 1000  # in one answer
RevocationLimit: TypeAlias = Annotated[int, Field(ge=1, le=MAX_REVOCATIONS)]
AuditLimit: TypeAlias = Annotated[
    int, Field(ge=0, le=10_000, description="Maximum number of rows.")
]
PrefixLength: TypeAlias = Annotated[int, Field(ge=0, le=128)]
POLL_S = 0.02  # how often others' notes are looked at while a revocation spreads

_ERRORS: dict[Reason, type[WgmapError]] = {
    Reason.BAD_COMMAND: ConfigError,
    Reason.PREFIX_RESERVED: ConfigError,
    Reason.INVALID: ConfigError,
    Reason.LIMIT: LimitError,
    Reason.INVITATIONS: LimitError,
    Reason.CHANGED: ChangedError,
    Reason.RESTORING: UnavailableError,
    Reason.UNKNOWN_PEER: NotFoundError,
    Reason.UNKNOWN_SERVER: NotFoundError,
    Reason.NO_INVITATION: NotFoundError,
    Reason.NOT_FOUNDED: UnavailableError,
}


class Operations:
    """Implements them over the state machine and the log of one server.

    All methods raise WgmapErrors: ConfigError for a request that is wrong in itself,
    ConflictError and NotFoundError where it does not fit the state, UnavailableError without a
    quorum (the request may then still take effect, as the text says; repeating it is harmless).
    """

    def __init__(
        self,
        config: ServerConfig,
        machine: Machine,
        log: OperatorsLog,
        note: Callable[[], ServerNote],
        counters: Callable[[], CountersView] = no_counters,
    ) -> None:
        """``note`` returns what this server publishes about itself, ``counters`` what it counts."""
        self.name = name = config.server.name
        self._machine = machine
        self._log = log
        self._proposer = Proposer(name, log)
        self._note = note
        self._staleness_s = config.server.staleness_s
        self._counters = counters
        self._digesting = asyncio.Lock()
        self.drill = AlertDrill(has_metrics=config.metrics.listen is not None)
        self.health = Health(self._cluster)
        self.browser = Browser(machine)
        self.history = History(counters)
        self.contacts = Contacts(name, machine, log)
        self.events = EventHub(machine, log)
        self.archive = Archive(config.server, machine, log, self._do)
        self.invitations = Invitations(machine, self._do)
        self.servers = Servers(config, machine, log, self._do)

    # Peers.

    async def add_peer(self, body: Enrolment, origin: Origin) -> views.AddedView:
        """Enrol a peer: 201 with its agent's configuration, 200 where it was so before."""
        try:
            done = await self._do(Enrol((body.peer(),), origin))
        except WgmapError as error:
            error.position = None  # there is no other
            raise
        peer = self._peer(body.name)
        return {
            "peer": views.peer_view(peer, self._machine.state),
            "config": agent_config.render(peer, self._machine.state),
            "changed": done.count > 0,
        }

    async def set_peer(
        self, name: NameField, body: PeerChange, origin: Origin, revision: int | None = None
    ) -> views.SetView:
        """Change a peer: what is absent stays.

        Mappings outside its new prefixes go at once, and with a new key all.
        """
        if (body.lisp_key or body.lisp_auth) and not self._peer(name).lisp_key:
            if body.lisp_key is None:
                raise ConfigError("lisp_auth: the peer has no LISP key")
            body = body.model_copy(update={"lisp_auth": body.lisp_auth or "sha256"})
        done = await self._do(body.command(name, revision, origin))
        return {"peer": self.peer(body.name or name), "changed": done.count > 0}

    async def import_peers(self, body: Import, origin: Origin) -> views.ImportedView:
        """Enrol a batch, all or nothing; a problem has the position of who is at fault."""
        peers = tuple(each.peer() for each in body.peers)
        done = await self._do(Enrol(peers, origin))
        return {"enrolled": done.count, "unchanged": len(peers) - done.count}

    def peer(self, name: NameField) -> views.PeerDetailView:
        """Show a peer with its mappings; its revision is the ETag."""
        peer, state = self._peer(name), self._machine.state
        revocations = (one.number for one in state.revocations.values() if one.peer == peer.number)
        return {
            **views.peer_view(peer, state),
            "lisp_auth": views.LISP_AUTH_NAMES[peer.lisp_auth] if peer.lisp_key else None,
            "limit": peer_limit(peer),
            "revision": peer.revision,
            "revocation": next(revocations, None),
            "cloned": clones(state).get(name),
            "mappings": [views.mapping_view(row, state) for row in standing(state, peer.number)],
        }

    async def revoke_peer(
        self, name: NameField, origin: Origin, revision: int | None = None
    ) -> views.RevokedView:
        """Revoke a peer permanently; the answer lists the servers that have applied it.

        Ends when all do, or after twice the staleness bound: then a server that has not applied it
        gives no authoritative answer any more.
        """
        began = now()
        await self._do(Revoke(name, origin, revision))
        index, deadline = self._machine.index, now() + 2 * self._staleness_s
        notes: dict[str, ServerNote | None] = dict.fromkeys(sorted(self._machine.state.servers))
        while True:
            with suppress(UnavailableError):  # the replica is being started; the peer is revoked
                notes = self._notes()
            confirmed = [server for server, note in notes.items() if _serves(note, index)]
            if len(confirmed) == len(notes) or now() >= deadline:
                break
            await asyncio.sleep(POLL_S)  # a new note is no event
        return {
            "name": name,
            "duration_s": round(now() - began, 3),
            "confirmed": confirmed,
            "unconfirmed": sorted(notes.keys() - confirmed),
        }

    def revocations(
        self, since: Number = 0, limit: RevocationLimit = MAX_REVOCATIONS
    ) -> views.RevocationsView:
        """Show what was revoked after a number, oldest first."""
        state = self._machine.state
        found = list(state.revoked_since(since, limit))
        newest = state.cluster.last_revocation
        last = found[-1].number if found else newest
        return {
            "last": newest,
            "more": last < newest,
            "revocations": [views.revocation_view(one, state) for one in found],
        }

    def mapping(
        self, instance: InstanceNumber, address: AddressField, length: PrefixLength
    ) -> views.MappingView:
        """Show the mapping of exactly this prefix; its version is the ETag."""
        try:
            prefix = ipaddress.ip_network((address, length))
        except ValueError as error:
            raise ConfigError(f"prefix: {error}") from error
        state = self._machine.state
        row = state.mappings.get((instance, prefix_to_bytes(prefix)))
        if row is None:
            raise NotFoundError(f"no mapping of {prefix} in instance {instance}")
        return views.mapping_view(row, state)

    # Instances.

    def instances(self) -> Iterator[views.InstanceView]:
        """List the virtual networks that have peers, mappings or values of their own."""
        state = self._machine.state
        return map(self.instance, sorted({0, *+state.members, *state.instances}))

    def instance(self, instance: InstanceNumber) -> views.InstanceView:
        """Show a virtual network; the tag of its values is the ETag."""
        state = self._machine.state
        row = state.instances.get(instance, Instance(instance))
        return {
            "instance": instance,
            "overlay": views.prefix_texts(state.overlay(instance)),
            "own_overlay": bool(row.overlay),
            "peers": state.members[instance],
            "mappings": state.sizes[instance],
            "max_mappings": instance_limit(state, instance),
            "early_packets": row.early_packets,
            "pool": views.prefix_texts(row.pool),
            "etag": tag(row),
        }

    async def set_instance(
        self,
        instance: InstanceNumber,
        body: InstanceChange,
        origin: Origin,
        revision: int | None = None,
    ) -> views.InstanceView:
        """Set the values of a virtual network: what is absent stays."""
        await self._do(body.command(instance, revision, origin))
        return self.instance(instance)

    # The cluster.

    def audit(self, since: Number | None = None, limit: AuditLimit = 100) -> list[views.AuditView]:
        """Show what operators did: after a number, or without it the last rows."""
        state = self._machine.state
        last = state.cluster.last_audit
        first = max(last - limit, 0) if since is None else since
        first = max(first, last - len(state.audit))  # older ones are gone
        numbers = range(first + 1, min(first + limit, last) + 1)
        return [views.audit_view(state.audit[n]) for n in numbers if n in state.audit]

    def status(self) -> views.StatusView:
        """Show the cluster as this server sees it."""
        cluster, log, state = self._cluster(), self._log.status(), self._machine.state
        counts, problems = state.counts(), self.health.problems(cluster)
        return {
            "health": summary(cluster, problems),
            "problems": problems,
            "leader": log.leader,
            "term": log.term,
            "cluster_id": state.cluster.id.hex() or None,
            "servers": cluster.servers,
            "peers": counts.peers,
            "revoked": counts.revoked,
            "last_revocation": state.cluster.last_revocation,
            "mappings": counts.mappings,
            "restoring": cluster.restoring,
        }

    async def digest(self) -> views.DigestView:
        """Sum this server's whole state up, to compare servers by."""
        # One at a time: each holds a copy of the tables, and its thread slows the event loop.
        async with self._digesting:
            applied = self._machine.index
            value = await asyncio.to_thread(digest, self._machine.copies())
        return {"applied_index": applied, "digest": value.hex()}

    def count(self) -> CountersView:
        """Show what this server counted since its processes started."""
        return self._counters()

    async def resolve(self, eid: NetworkField, instance: InstanceNumber = 0) -> views.ResolveView:
        """Show the most specific mapping that holds an address or prefix, as agents get it."""
        authoritative = await self._log.read_barrier(self._staleness_s) is not None
        state, place = self._machine.state, (instance, prefix_to_bytes(eid))
        row = state.match(place)
        owner = row.peer if row else state.owner(place)[1]
        return {
            "instance": instance,
            "eid": str(eid if eid.num_addresses > 1 else eid.network_address),
            "found": row is not None,
            "authoritative": authoritative,
            "version": row.version if row else None,
            "ttl_s": 60 * row.ttl_minutes if row else None,
            "key": views.key_text(row.data_key) if row else None,
            "endpoints": views.locator_views(row.locators) if row else [],
            "prefix": views.prefix_texts([row.prefix])[0] if row else None,
            "peer": views.peer_name(state, owner) if owner else None,
        }

    # How.

    async def _do(self, command: Command) -> Done:
        """Have a command applied here; raises what the state machine or the log has against it."""
        try:
            proposal = await self._proposer.propose(command)
        except CommandError as error:
            raise ConfigError(str(error)) from error
        why = f" ({proposal.reason})" if proposal.reason else ""
        match proposal.outcome, proposal.result:
            case Outcome.APPLIED, Done() as done:
                return done
            case Outcome.APPLIED, Refused() as refused:
                problem = _ERRORS.get(refused.reason, ConflictError)(str(refused))
                problem.position = refused.position
                raise problem
            case Outcome.NOT_APPLIED, _:
                raise UnavailableError(f"not done: no quorum of servers took it{why}; try again")
            case Outcome.UNKNOWN, _:
                text = f"no quorum of servers confirmed it in time{why}: it may yet take effect"
                raise UnavailableError(f"{text}; try again")
            case _:
                raise TypeError(f"an operator's command has the result {proposal.result!r:.80}")

    def _peer(self, name: str) -> Peer:
        peer = self._machine.state.peer(name)
        if peer is None:
            raise NotFoundError(f"no peer named {name!r}")
        return peer

    def _cluster(self) -> Cluster:
        log, state, notes = self._log.status(), self._machine.state, self._notes()
        servers = [self._server(name, note, log) for name, note in notes.items()]
        restoring = bool(state.cluster.restoring)
        return Cluster(log.leader, servers, notes, restoring, clones(state))

    def _notes(self) -> dict[str, ServerNote | None]:
        """Return the last note of each server; None: there is none."""
        others = self._log.status().others
        notes = {name: ServerNote.decode(other.note) for name, other in others.items()}
        notes[self.name] = self._note()
        names = sorted({*self._machine.state.servers, *notes})
        return {name: notes.get(name) for name in names}

    def _server(self, name: str, note: ServerNote | None, log: LogStatus) -> views.ServerView:
        other = log.others.get(name)
        if name != self.name and (other is None or not other.connected):
            note, state = None, "unreachable"
        elif name == log.leader:
            state = "leader"
        else:
            state = "candidate" if note is not None and note.candidate else "follower"
        return {
            "name": name,
            "state": state,
            "applied_index": note.applied if note else None,
            "authoritative": note.authoritative if note else None,
            "reachable_agents": note.reachable_agents if note else None,
            "version": note.release if note else None,
        }


def _serves(note: ServerNote | None, index: int) -> bool:
    """Say whether a server and its responders are known to answer by the command at ``index``."""
    return note is not None and note.served is not None and min(note.applied, note.served) >= index
