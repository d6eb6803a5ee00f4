"""Peers: enrol, import, change, show and search them. ``revocations`` revokes them."""

import ipaddress
import re
from collections.abc import Iterator
from operator import attrgetter, itemgetter
from typing import Annotated, Literal, Self, TypeAlias

from msgspec.structs import replace
from pydantic import AfterValidator, Field, StringConstraints, model_validator
from typing_extensions import TypedDict

from wgmap.config import AddressField, KeyField, NameField, NetworkField, Section
from wgmap.errors import ChangedError, ConfigError, NotFoundError, UnavailableError, WgmapError
from wgmap.lisp.messages import AuthAlgorithm
from wgmap_cluster import agent_config
from wgmap_cluster.admin.api.executor import Execute, require_complete
from wgmap_cluster.admin.api.fields import (
    InstanceField,
    InstanceNumber,
    Prefixes,
    format_key,
    format_prefixes,
    pack_prefixes,
)
from wgmap_cluster.admin.api.mappings import MappingView, mapping_view
from wgmap_cluster.admin.api.paging import (
    DEFAULT_PAGE_SIZE,
    Cursor,
    Page,
    PageSize,
    Search,
    SearchTerm,
    scan,
)
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.http.tokens import Role
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.state.audit import clones
from wgmap_cluster.state.commands import MAX_ENROLLED, Enrol, NewPeer, Origin, Reason, SetPeer
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.peer_spec import MAX_TAGS, TAG_PATTERN, PeerSpec, check_tag_keys
from wgmap_cluster.state.prefixes import MAX_PREFIXES
from wgmap_cluster.state.registration import sorted_mappings
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.state.state import State

MAX_SECRET_BYTES = 128
MAX_MERGE_ATTEMPTS = 32  # of one PATCH; an attempt fails only if another request succeeded
BARRIER_TIMEOUT_S = 1.5
LISP_AUTH = {"sha256": AuthAlgorithm.HMAC_SHA256_128, "sha1": AuthAlgorithm.HMAC_SHA1}
LISP_AUTH_NAMES = {int(algorithm): name for name, algorithm in LISP_AUTH.items()}


# Requests.


def _check_secret(text: str) -> str:
    if len(text.encode()) > MAX_SECRET_BYTES:
        raise ValueError(f"over {MAX_SECRET_BYTES} bytes")
    return text


def _check_tag(tag: str) -> str:
    if not re.fullmatch(TAG_PATTERN, tag):
        raise ValueError(
            f"{tag!r:.140} is not WORD or KEY=VALUE; each part has 1 to 63 letters, digits,"
            " '_', '.' or '-', and begins with a letter or digit"
        )
    return tag


def _check_tags(tags: tuple[str, ...]) -> tuple[str, ...]:
    if len(tags) > MAX_TAGS:
        raise ValueError(f"{len(tags)} tags are too many; the limit is {MAX_TAGS}")
    check_tag_keys(tags)
    return tags


# The validators explain their errors better than pydantic's own constraints would.
Tag: TypeAlias = Annotated[
    str, AfterValidator(_check_tag), Field(json_schema_extra={"pattern": f"^{TAG_PATTERN}$"})
]
Tags: TypeAlias = Annotated[
    tuple[Tag, ...], AfterValidator(_check_tags), Field(json_schema_extra={"maxItems": MAX_TAGS})
]
TagFilter: TypeAlias = Annotated[
    tuple[Tag, ...],
    Field(
        max_length=MAX_TAGS,
        description="Only peers with all of these tags. A bare KEY also matches KEY=VALUE.",
    ),
]
Limit: TypeAlias = Annotated[int, Field(strict=True, ge=0, le=MAX_PREFIXES)]
Secret: TypeAlias = Annotated[
    str,
    StringConstraints(strict=True, min_length=1, max_length=MAX_SECRET_BYTES),
    AfterValidator(_check_secret),
]
OwnPrefixes: TypeAlias = Annotated[
    tuple[NetworkField, ...], Field(min_length=1, max_length=MAX_PREFIXES)
]
LispAuth: TypeAlias = Literal["sha256", "sha1"]
PeerState: TypeAlias = Literal["registered", "enrolled", "revoked"]


class PeerSettings(Section):
    """The settings of a peer, declared once for POST, PATCH, imports and invitations.

    A field that is absent or null keeps its current value, or for a new peer its default.
    """

    prefixes: OwnPrefixes | None = None
    allowed_endpoints: Prefixes | None = None
    limit: Limit | None = None  # of prefixes and of mappings; 0 means the default
    tags: Tags | None = None

    def merge_into(self, spec: PeerSpec) -> PeerSpec:
        """Return ``spec`` with the settings that this request gives."""
        if self.prefixes is not None:
            spec = replace(spec, prefixes=pack_prefixes(self.prefixes))
        if self.allowed_endpoints is not None:
            spec = replace(spec, allowed_endpoints=pack_prefixes(self.allowed_endpoints))
        if self.limit is not None:
            spec = replace(spec, limit=self.limit)
        if self.tags is not None:
            spec = replace(spec, tags=self.tags)
        return spec


class SettingsWithKeys(PeerSettings):
    """The settings and the credentials. An invitation has none: a host brings its own key."""

    control_key: KeyField | None = None
    lisp_key: Annotated[Secret | None, Field(repr=False)] = None
    lisp_auth: LispAuth | None = None

    def merge_into(self, spec: PeerSpec) -> PeerSpec:
        """Merge the LISP key as well; raises ConfigError for an algorithm without a key."""
        spec = super().merge_into(spec)
        if self.lisp_key is not None:
            algorithm = spec.lisp_auth if spec.lisp_key else LISP_AUTH["sha256"]
            spec = replace(spec, lisp_key=self.lisp_key.encode(), lisp_auth=algorithm)
        if self.lisp_auth is not None:
            if not spec.lisp_key:
                raise ConfigError("lisp_auth: the peer has no LISP key")
            spec = replace(spec, lisp_auth=LISP_AUTH[self.lisp_auth])
        return spec


class Enrolment(SettingsWithKeys):
    """A peer to enrol: an agent by its control key, or a plain LISP client by its address."""

    name: NameField
    prefixes: OwnPrefixes
    instance: InstanceField = 0
    control_address: AddressField | None = None

    @model_validator(mode="after")
    def _check(self) -> Self:
        if (self.control_key is None) == (self.control_address is None):
            raise ValueError("give either control_key or control_address")
        if self.lisp_auth is not None and self.lisp_key is None:
            raise ValueError("lisp_auth without lisp_key")
        address = self.control_address
        if address is not None and (address.is_multicast or address.is_unspecified):
            raise ValueError(f"{address} is not a unicast address")
        return self

    def peer(self) -> NewPeer:
        """Return the peer as an Enrol command carries it."""
        return NewPeer(
            self.name,
            self.instance,
            self.merge_into(PeerSpec()),
            control_key=bytes(self.control_key or b""),
            control_address=self.control_address.packed if self.control_address else b"",
        )


class PeerChange(SettingsWithKeys):
    """Changes to a peer. Absent fields keep their values, and a list is replaced as a whole."""

    name: NameField | None = None

    def command(self, peer: Peer, origin: Origin) -> SetPeer:
        """Return the command that makes these changes, provided the row is still ``peer``."""
        return SetPeer(
            peer.number,
            self.name or peer.name,
            bytes(self.control_key or peer.control_key),
            self.merge_into(peer.spec),
            origin,
            if_match=peer.revision,
        )


class Import(Section):
    """A batch of peers, of which all or none are enrolled."""

    peers: Annotated[tuple[Enrolment, ...], Field(min_length=1, max_length=MAX_ENROLLED)]


# Responses.


class SettingsView(TypedDict):
    """The settings of a peer, or those that an invitation gives to its hosts."""

    prefixes: list[str]
    allowed_endpoints: list[str]
    limit: int  # the maximum number of prefixes, and of mappings
    tags: list[str]  # sorted; each is WORD or KEY=VALUE


def settings_view(spec: PeerSpec) -> SettingsView:
    """Convert settings to JSON, without the LISP key."""
    return {
        "prefixes": format_prefixes(spec.prefixes),
        "allowed_endpoints": format_prefixes(spec.allowed_endpoints),
        "limit": spec.effective_limit,
        "tags": list(spec.tags),
    }


class PeerView(SettingsView):
    """A peer in ``wgmap peer list``."""

    name: str
    instance: int
    control_key: str | None  # null for a plain LISP client
    control_address: str
    registered: bool
    last_seen_s: float | None  # by the replicated clock; null if it never registered
    revoked: bool


class PeerDetailView(PeerView):
    """A peer in ``wgmap peer show``. Its LISP key is never shown."""

    lisp_auth: str | None
    revision: int  # rises with every change by an operator
    revocation: int | None  # the number of its revocation
    cloned: str | None  # if two hosts use its keys, a description of both
    mappings: list[MappingView]


class AddedView(TypedDict):
    """The result of ``wgmap peer add``."""

    peer: PeerView
    config: str  # the agent's configuration file
    changed: bool  # false if the peer was already enrolled with these values


class SetView(TypedDict):
    """The result of ``wgmap peer set``."""

    peer: PeerDetailView
    changed: bool  # false if the peer already had these values


class ImportedView(TypedDict):
    """The result of one batch of ``wgmap peer import``."""

    enrolled: int
    unchanged: int


def _peer_view(peer: Peer, state: State) -> PeerView:
    last_seen_s = None
    if (registration := state.registrations.get(peer.number)) is not None:
        last_seen_s = round(max(0.0, state.cluster.clock - registration.seen), 3)
    return {
        "name": peer.name,
        "instance": peer.instance,
        "control_key": format_key(peer.control_key),
        "control_address": str(ipaddress.ip_address(peer.control_address)),
        **settings_view(peer.spec),
        "registered": _peer_state(peer, state) == "registered",
        "last_seen_s": last_seen_s,
        "revoked": peer.revoked,
    }


def _peer_state(peer: Peer, state: State) -> PeerState:
    if peer.revoked:
        return "revoked"
    registration = state.registrations.get(peer.number)
    has_mappings = registration is not None and registration.ttl_minutes > 0
    return "registered" if has_mappings else "enrolled"


# Handlers.


class Peers:
    """The handlers of /v1/peers and /v1/imports."""

    def __init__(self, machine: Machine, log: OperatorsLog, execute: Execute) -> None:
        self._machine = machine
        self._log = log
        self._execute = execute

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [
            Route("GET", "/v1/peers", self.list_peers, Role.READ, list[PeerView]),
            Route("POST", "/v1/peers", self.add_peer, Role.OPERATE, creates=True),
            Route("POST", "/v1/imports", self.import_peers, Role.OPERATE),
            Route(
                "GET", "/v1/peers/{name}", self.show_peer, Role.READ, etag=itemgetter("revision")
            ),
            Route(
                "PATCH",
                "/v1/peers/{name}",
                self.set_peer,
                Role.OPERATE,
                etag=lambda response: response["peer"]["revision"],
            ),
        ]

    async def list_peers(
        self,
        search: Search = "",
        state: PeerState | None = None,
        instance: InstanceNumber | None = None,
        tag: TagFilter = (),
        after: Cursor | None = None,
        limit: PageSize | None = None,
    ) -> Page[PeerView] | Iterator[PeerView]:
        """List peers by name: all of them, or one page if any parameter is given.

        A search also finds a part of a tag.
        """
        peers = self._machine.state.peers.values()
        by_name = attrgetter("name")
        if not (search or tag) and all(value is None for value in (state, instance, after, limit)):
            # Each view is built when it is sent. Changes in the meantime do no harm.
            return (_peer_view(peer, self._machine.state) for peer in sorted(peers, key=by_name))
        term = SearchTerm(search)
        limit = limit or DEFAULT_PAGE_SIZE

        def matches(peer: Peer) -> bool:
            words = " ".join((peer.name, *peer.spec.tags))
            addresses = (peer.control_address,)
            return (
                instance in (None, peer.instance)
                and (state is None or _peer_state(peer, self._machine.state) == state)
                and (not tag or peer.spec.has_tags(tag))
                and term.matches(words, peer.spec.prefixes, peer.control_key, addresses)
            )

        matching, total = await scan(peers, matches, by_name, after, limit)
        views = [_peer_view(peer, self._machine.state) for peer in matching[:limit]]
        cursor = views[-1]["name"] if len(matching) > limit else None
        return Page(views, total, cursor)

    def show_peer(self, name: NameField) -> PeerDetailView:
        """Show a peer with its mappings. The ETag is its revision."""
        peer = self._find(name)
        state = self._machine.state
        revocations = (row.number for row in state.revocations.values() if row.peer == peer.number)
        return {
            **_peer_view(peer, state),
            "lisp_auth": LISP_AUTH_NAMES[peer.spec.lisp_auth] if peer.spec.lisp_key else None,
            "revision": peer.revision,
            "revocation": next(revocations, None),
            "cloned": clones(state).get(name),
            "mappings": [mapping_view(row, state) for row in sorted_mappings(state, peer.number)],
        }

    async def add_peer(self, body: Enrolment, origin: Origin) -> AddedView:
        """Enrol a peer and return its agent's configuration: 201, or 200 if it already exists."""
        try:
            done = await self._execute(Enrol((body.peer(),), origin))
        except WgmapError as error:
            error.position = None  # A position makes sense only in a batch.
            raise
        peer = self._find(body.name)
        return {
            "peer": _peer_view(peer, self._machine.state),
            "config": agent_config.render(peer, self._machine.state),
            "changed": done.count > 0,
        }

    async def import_peers(self, body: Import, origin: Origin) -> ImportedView:
        """Enrol all peers of a batch, or none. An error has the position of the invalid peer."""
        peers = tuple(enrolment.peer() for enrolment in body.peers)
        done = await self._execute(Enrol(peers, origin))
        return {"enrolled": done.count, "unchanged": len(peers) - done.count}

    async def set_peer(
        self, name: NameField, body: PeerChange, origin: Origin, revision: int | None = None
    ) -> SetView:
        """Change a peer. Absent fields keep their values.

        Mappings outside its new prefixes are removed at once. A new control key removes all of its
        mappings.
        """
        for _ in range(MAX_MERGE_ATTEMPTS):
            peer = await self._find_current(name)
            if revision not in (None, peer.revision) and not peer.revoked:
                raise ChangedError(f"{Reason.CHANGED}: {name} is at revision {peer.revision}")
            try:
                done = await self._execute(body.command(peer, origin))
            except ChangedError:
                continue  # Another request changed the peer after it was read here.
            return {"peer": self.show_peer(body.name or name), "changed": done.count > 0}
        raise UnavailableError(f"not done: other requests keep changing {name}; try again")

    async def _find_current(self, name: str) -> Peer:
        """Return a peer with every change that any server has acknowledged so far."""
        if await self._log.read_barrier(BARRIER_TIMEOUT_S) is None:
            raise UnavailableError("not done: no quorum answered; try again")
        require_complete(self._machine.state)
        return self._find(name)

    def _find(self, name: str) -> Peer:
        peer = self._machine.state.peer(name)
        if peer is None:
            raise NotFoundError(f"no peer named {name!r}")
        return peer
