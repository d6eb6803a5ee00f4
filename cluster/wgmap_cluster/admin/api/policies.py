"""The policy (ACL) of a tenant: show, compare, apply, remove and explain it."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import lru_cache, partial
from hashlib import sha256
from operator import itemgetter
from typing import Annotated, TypeAlias

from msgspec.structs import replace
from pydantic import Field, StrictStr
from typing_extensions import TypedDict

from wgmap.addresses import literal_address
from wgmap.clock import now
from wgmap.config import NameField, Section
from wgmap.errors import ConfigError, NotFoundError, UnavailableError
from wgmap.identifiers import TenantId
from wgmap.internet import is_public
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap.protocol.grants import Service
from wgmap_cluster.admin import policy_diff
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.confirmations import Confirmations, ConfirmedView
from wgmap_cluster.admin.api.executor import Execute, require_complete
from wgmap_cluster.admin.api.fields import TenantRef
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.api.tags import TagChange
from wgmap_cluster.admin.metering import CpuMeter
from wgmap_cluster.admin.policy_child import PolicyChildren
from wgmap_cluster.admin.policy_diff import RuleChanges
from wgmap_cluster.admin.policy_jobs import Compared, Explain, LossView, Parse, Subject
from wgmap_cluster.admin.responders import Responders
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.peer_config.device_file import DEFAULT_DOMAIN
from wgmap_cluster.policy import file
from wgmap_cluster.policy.ends import PeerEnd, peer_with
from wgmap_cluster.policy.explain import Explanation
from wgmap_cluster.policy.rules import Document, RuleSet
from wgmap_cluster.state import policies, prefixes
from wgmap_cluster.state.commands import Origin, PutPolicyPiece, SetPolicy
from wgmap_cluster.state.groups import has_exit
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.prefixes import host
from wgmap_cluster.state.rows import MAX_POLICY_CHUNKS, POLICY_CHUNK_BYTES, Peer, PolicyPiece, Role
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.notes import ClusterTime

MAX_BODY_BYTES = 2 * file.OPERATOR_LIMITS.text_bytes  # JSON escapes quotes and line ends.
TENANT_RATE = Rate(per_s=0.5, burst=20)  # comparisons and changes, at each server
MAX_SUMMARY = 256  # characters in the audit trail
EndName: TypeAlias = Annotated[
    str, Field(max_length=253, description="A peer's name or DNS name, or an overlay address.")
]
ExitName: TypeAlias = Annotated[
    str, Field(max_length=253, description="The exit node, if the destination is a public address.")
]
ServiceName: TypeAlias = Annotated[
    str, Field(max_length=32, description="Such as tcp/22, udp/53 or icmp. Empty means any.")
]
_decode = lru_cache(maxsize=4)(Document.decode)


class PolicyFile(Section):
    """The content of a policy file, in TOML."""

    text: StrictStr


class PolicyView(TypedDict):
    """The policy of a tenant. Without one, the fields after ``etag`` are null."""

    tenant: str
    etag: int
    text: str | None
    rules: int | None
    applied_at: str | None
    operator: str | None


class DiffView(TypedDict):
    """The result of a policy's dry run: changed rules, and peer pairs that would lose access."""

    tenant: str
    etag: int  # of the policy with which it was compared; pass it as If-Match
    changed: bool  # false if this very file is in force
    rules: RuleChanges
    losses: list[LossView]  # at most 1,000
    loss_count: int
    devices: policy_diff.DeviceCounts
    unreachable_servers: list[str]  # Their pairs are missing from the losses.
    warnings: list[str]


class TagDiffView(TypedDict):
    """The result of a tag change's dry run: the peer pairs that would lose access."""

    revision: int  # of the peer with which it was compared; it may be passed as If-Match
    added: list[str]
    removed: list[str]
    losses: list[LossView]  # at most 1,000
    loss_count: int
    devices: policy_diff.DeviceCounts
    unreachable_servers: list[str]  # Their pairs are missing from the losses.
    warnings: list[str]  # other reasons why pairs are missing


class NearRuleView(TypedDict):
    """An ACL rule that almost allows a connection, with the conditions that are not met."""

    rule: str
    lacks: list[str]


class WhyView(TypedDict):
    """The ACL's verdict on one connection, with the rules behind it."""

    tenant: str
    source: str  # the names of the two peers
    destination: str
    service: str | None
    has_policy: bool
    allowed: bool
    rules: list[str]  # up to three that allow it
    # If it is allowed, a case in which those rules do not apply, and which no server can see.
    # If it is denied, a cause that no rule can change.
    exception: str | None
    nearest: list[NearRuleView]  # up to three, if it is denied


class Policies:
    """The handlers of /v1/policy, and the comparison of tags under a policy."""

    def __init__(  # one for each part that it needs
        self,
        machine: Machine,
        log: OperatorsLog,
        execute: Execute,
        confirmations: Confirmations,
        meter: CpuMeter,
        responders: Responders,
    ) -> None:
        self._machine = machine
        self._time = ClusterTime(log)
        self._responders = responders
        self._execute = execute
        self._confirmations = confirmations
        self._children = PolicyChildren(meter)
        self._tenant_limit = RateLimiter(TENANT_RATE)
        self._busy_tenants: set[TenantId | None] = set()

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        path = "/v1/policy"
        return [
            Route("GET", path, self.show_policy, Role.READ, etag=itemgetter("etag")),
            Route("PUT", path, self.apply_policy, Role.OPERATE, max_body_bytes=MAX_BODY_BYTES),
            Route("DELETE", path, self.remove_policy, Role.OPERATE),
            Route(
                "POST",
                f"{path}/diff",
                self.diff_policy,
                Role.OPERATE,
                max_body_bytes=MAX_BODY_BYTES,
            ),
            Route("GET", f"{path}/why", self.explain_connection, Role.READ),
            Route("POST", "/v1/peers/{name}/diff", self.diff_tags, Role.OPERATE),
        ]

    def show_policy(self, tenant: TenantRef | None = None, caller: Caller = ROOT) -> PolicyView:
        """Show the policy of a tenant, as it was written."""
        number = self._find_tenant(caller, tenant)
        row = self._machine.state.policies.get(number)
        document = self._document(number)
        return {
            "tenant": self._machine.state.tenant_label(number),
            "etag": policies.etag(self._machine.state, number),
            "text": document.text if document else None,
            "rules": len(document.rule_set.rules) if document else None,
            "applied_at": policies.in_seconds(row.applied_at) if row else None,
            "operator": row.operator if row else None,
        }

    async def diff_policy(
        self, body: PolicyFile, tenant: TenantRef | None = None, caller: Caller = ROOT
    ) -> DiffView:
        """Check a policy, and show the rules that would change and the pairs that would be cut.

        A pair of peers counts if one of the two has looked the other up within the TTL, or if one
        is a device.
        """
        async with self._admitted(caller):
            number = self._find_tenant(caller, tenant)
            data = await self._parse(body, caller)
            new = _decode(data)
            state = self._machine.state
            etag = policies.etag(state, number)
            old = self._document(number)
            peers = (state.peers[peer] for peer in state.numbers_in(number))
            enrolled = [peer for peer in peers if not peer.revoked]
            compare = partial(self._children.run, caller.tenant, result_type=Compared)
            losses = policy_diff.Losses(state, number, self._content(number), data, compare)
            await losses.collect(self._responders, caller.tenant)
        return {
            "tenant": self._machine.state.tenant_label(number),
            "etag": etag,
            "changed": old is None or old.text != new.text,
            "rules": policy_diff.compare_rules(old.rule_set if old else RuleSet(), new.rule_set),
            "losses": losses.listed,
            "loss_count": losses.count,
            "devices": losses.devices,
            "unreachable_servers": losses.unreachable_servers,
            "warnings": policy_diff.warnings(new.rule_set, enrolled, is_first=old is None),
        }

    async def diff_tags(
        self,
        name: NameField,
        body: TagChange,
        tenant: TenantRef | None = None,
        caller: Caller = ROOT,
    ) -> TagDiffView:
        """Show the pairs in contact that a change of a peer's or a group's tags would cut."""
        peer = caller.find_peer(self._machine.state, name, tenant)
        tags = body.retag(peer.spec).tags
        view: TagDiffView = {
            "revision": peer.revision,
            "added": [tag for tag in tags if tag not in peer.spec.tags],
            "removed": [tag for tag in peer.spec.tags if tag not in tags],
            "losses": [],
            "loss_count": 0,
            "devices": {"total": 0, "examined": 0, "losing": 0},
            "unreachable_servers": [],
            "warnings": [],
        }
        policy = self._content(peer.tenant)
        if policy is None or tags == peer.spec.tags:
            return view
        try:
            losses = await self._tag_losses(peer, tags, policy, caller)
        except (ConfigError, UnavailableError) as error:
            # The rate limit on comparisons must not block the removal of access.
            view["warnings"] = [f"pairs may be cut: the comparison failed ({error})"]
            return view
        view["losses"] = losses.listed
        view["loss_count"] = losses.count
        view["devices"] = losses.devices
        view["unreachable_servers"] = losses.unreachable_servers
        return view

    async def _tag_losses(
        self, peer: Peer, tags: tuple[str, ...], policy: bytes, caller: Caller
    ) -> policy_diff.Losses:
        async with self._admitted(caller):
            state = self._machine.state
            new_tags = policy_diff.retagged(state, peer, tags)
            compare = partial(self._children.run, caller.tenant, result_type=Compared)
            losses = policy_diff.Losses(state, peer.tenant, policy, policy, compare, new_tags)
            await losses.collect(self._responders, caller.tenant)
        return losses

    async def apply_policy(
        self,
        body: PolicyFile,
        origin: Origin,
        revision: int | None = None,
        tenant: TenantRef | None = None,
        caller: Caller = ROOT,
    ) -> ConfirmedView:
        """Put a policy in force, and list the servers that enforce it.

        If the file is invalid or one of its tests fails, the old policy stays. If-Match: "0" means
        that nobody has applied or removed a policy of the tenant yet.
        """
        async with self._admitted(caller):
            number = self._find_tenant(caller, tenant)
            data = await self._parse(body, caller)
            if len(data) > MAX_POLICY_CHUNKS * POLICY_CHUNK_BYTES:
                raise ConfigError("the policy is too large for the log; use fewer or wider rules")
            digest = sha256(data).digest()
            for position, start in enumerate(range(0, len(data), POLICY_CHUNK_BYTES)):
                chunk = data[start : start + POLICY_CHUNK_BYTES]
                row = PolicyPiece(number, digest, position, chunk)
                await self._execute(PutPolicyPiece(row, origin))
            old = self._document(number) or Document()
            summary = _summarize(old.rule_set, _decode(data).rule_set)
            return await self._switch(SetPolicy(number, digest, summary, origin, if_etag=revision))

    async def remove_policy(
        self,
        origin: Origin,
        revision: int | None = None,
        tenant: TenantRef | None = None,
        caller: Caller = ROOT,
    ) -> ConfirmedView:
        """Remove the policy of a tenant, after which every peer reaches every other."""
        async with self._admitted(caller):
            number = self._find_tenant(caller, tenant)
            return await self._switch(SetPolicy(number, b"", "", origin, if_etag=revision))

    async def explain_connection(
        self,
        source: EndName,
        destination: EndName,
        service: ServiceName = "",
        tenant: TenantRef | None = None,
        *,
        exit_node: ExitName = "",
        caller: Caller = ROOT,
    ) -> WhyView:
        """Name the rules that allow a connection, or the nearest rules and what each lacks."""
        service = service.lower()
        try:
            wanted = Service.parse(service) if service else None
        except ValueError as error:
            raise ConfigError(f"service: {error}") from error
        if tenant is None and literal_address(source) is None:
            tenant = self._tenant_of(source, caller)
        number = self._find_tenant(caller, tenant)
        if exit_node:
            far_end = self._find_exit(number, exit_node, destination)
        else:
            far_end = self._find_end(number, destination)
        ends = self._find_end(number, source), far_end
        policy = self._content(number)
        view: WhyView = {
            "tenant": self._machine.state.tenant_label(number),
            "source": ends[0].name,
            "destination": ends[1].name,
            "service": service or None,
            "has_policy": policy is not None,
            "allowed": True,
            "rules": [],
            "exception": None,
            "nearest": [],
        }
        obstacles = _obstacles(
            self._machine.state, number, ends, self._time.unix_time(), to_internet=bool(exit_node)
        )
        if obstacle := next(obstacles, None):
            return {**view, "allowed": False, "exception": obstacle}
        if policy is None or ends[0].name == ends[1].name:
            return view
        job = Explain(policy, Subject.of(ends[0]), Subject.of(ends[1]), wanted)
        result = await self._children.run(caller.tenant, job, Explanation)
        view["allowed"] = bool(result.allowed_by)
        view["rules"] = result.allowed_by
        if result.is_for_network and not (exit_node or far_end.spec.is_device):
            view["exception"] = (
                f"denied if {far_end.name} itself has this address;"
                f" a rule must then name {prefixes.text(far_end.address)}"
            )
        view["nearest"] = [{"rule": near.rule, "lacks": near.lacks} for near in result.nearest]
        return view

    @asynccontextmanager
    async def _admitted(self, caller: Caller) -> AsyncIterator[None]:
        """Rate-limit a tenant's expensive policy requests, and allow only one at a time."""
        if not caller.is_tenant:
            yield
            return
        tenant = caller.tenant
        if tenant in self._busy_tenants or not self._tenant_limit.allows(tenant, now()):
            raise UnavailableError("not done: too many requests about this policy; try again")
        self._busy_tenants.add(tenant)
        try:
            yield
        finally:
            self._busy_tenants.remove(tenant)

    async def _switch(self, command: SetPolicy) -> ConfirmedView:
        state = self._machine.state
        # The ETag covers this time, and a content can return within a second.
        wall = self._time.isoformat("microseconds")
        command = replace(command, origin=replace(command.origin, wall=wall))
        name = f"the policy of tenant {state.tenant_label(command.tenant)}"
        return await self._confirmations.execute(command, name, for_agents=True)

    def _find_tenant(self, caller: Caller, tenant: int | str | None) -> TenantId:
        require_complete(self._machine.state)
        return caller.find_tenant(self._machine.state, tenant)

    async def _parse(self, body: PolicyFile, caller: Caller) -> bytes:
        limits = file.TENANT_LIMITS if caller.is_tenant else file.OPERATOR_LIMITS
        return await self._children.run(caller.tenant, Parse(body.text, limits), bytes)

    def _content(self, tenant: TenantId) -> bytes | None:
        state = self._machine.state
        row = state.policies.get(tenant)
        return None if row is None else policies.content(state, tenant, row.digest)

    def _document(self, tenant: TenantId) -> Document | None:
        content = self._content(tenant)
        return None if content is None else _decode(content)

    def _find_exit(self, tenant: TenantId, name: str, destination: str) -> PeerEnd:
        """Return the destination of an ACL check: a public address behind the named exit node.

        Raises NotFoundError or ConfigError.
        """
        end = self._find_end(tenant, name)
        if not end.spec.is_exit:
            raise ConfigError(f"{end.name} is not an exit; an operator makes it one with --exit")
        address = literal_address(destination)
        if address is None or not is_public(address):
            raise ConfigError(f"an exit forwards only to public addresses, not to {destination!r}")
        if prefixes.is_covered(host(address.packed), self._machine.state.overlay(tenant)):
            raise ConfigError(f"{destination} is in the overlay, so no exit leads there")
        return end._replace(address=host(address.packed))

    def _tenant_of(self, name: str, caller: Caller) -> TenantId:
        """Return the tenant of the one peer with a name or a DNS name. Raises WgmapError."""
        try:
            return caller.find_peer(self._machine.state, name, None).tenant
        except NotFoundError:
            return caller.find_peer(self._machine.state, name.partition(".")[0], None).tenant

    def _find_end(self, tenant: TenantId, given: str) -> PeerEnd:
        """Return the peer with a name, or the one that has an address. Raises NotFoundError."""
        state = self._machine.state
        peer = state.peer(given, tenant) or _peer_by_dns_name(state, tenant, given)
        if peer is not None and not peer.revoked:
            return PeerEnd.of(state, peer)
        if literal := literal_address(given):
            address = host(literal.packed)
            if owner := peer_with(state, (tenant, address)):
                return PeerEnd.of(state, owner, address)
        label = state.tenant_label(tenant)
        raise NotFoundError(f"no peer of tenant {label} has the name or address {given!r}")


def _peer_by_dns_name(state: State, tenant: TenantId, name: str) -> Peer | None:
    name = name.lower().removesuffix(".")
    row = state.tenant(tenant)
    return state.peer(name.removesuffix(f".{(row and row.domain) or DEFAULT_DOMAIN}"), tenant)


def _obstacles(
    state: State,
    tenant: TenantId,
    ends: tuple[PeerEnd, PeerEnd],
    unix_time: float,
    *,
    to_internet: bool,
) -> Iterator[str]:
    """Yield what stops a connection whatever the rules say."""
    if state.is_suspended(tenant):
        yield f"tenant {state.tenant_label(tenant)} is suspended"
    for peer in filter(None, (state.peer(end.name, tenant) for end in ends)):
        if not peer.is_active:
            yield f"{peer.name} is suspended"
        if peer.spec.has_ended(unix_time):
            yield f"the end date of {peer.name} has come"
        if peer.spec.owner and not peer.unlock_at(unix_time):
            yield f"{peer.name} is locked"
        group = state.group_of(peer) if peer.spec.is_device else None
        if group is not None and not group.is_active:
            yield f"{group.name}, the gateway of {peer.name}, is suspended"
        served = group or peer
        members = state.groups.members(served.number)
        if members and not any(state.peers[member].is_active for member in members):
            yield f"all members of {served.name} are suspended"
    if to_internet and ends[0].spec.is_device and not has_exit(state, ends[0].spec):
        yield f"{ends[0].name} may not reach the Internet; wgmap peer set --exit allows that"


def _summarize(old: RuleSet, new: RuleSet) -> str:
    changes = policy_diff.compare_rules(old, new)
    phrases = [f"rules {len(new.rules)}"]
    phrases += [f"{kind} {' '.join(names)}" for kind, names in changes.items() if names]
    summary = ", ".join(phrases)
    return summary if len(summary) <= MAX_SUMMARY else f"{summary[: MAX_SUMMARY - 3]}..."
