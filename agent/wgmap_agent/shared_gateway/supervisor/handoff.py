"""A tenant's *hand-off*: a link from its namespace to a router of the operator (ADR 48).

Only the machine's own file ties a link to a tenant, in a table ``[handoff.TENANT]``. An entry that
is invalid, or is meant for another tenant of that name, stops only its own tenant. So does an entry
that has its tenant's former name: the tenant's traffic would otherwise take the machine's NAT.

No tenant gets that NAT if the cluster or this file says that its Internet is handed off. Nor does
one with a hand-off for which this file has no entry, because the missing entry may say so.

Both machines have the link and its routes, and only the active one has the addresses. To the
tenant's agent, the routes are an ordinary LAN of its group. This module does no I/O;
``handoff_link`` does.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_network
from typing import Any, Self

from msgspec.structs import replace
from pydantic import Field, TypeAdapter, ValidationError, model_validator

from wgmap.addresses import IPAddress
from wgmap.config import (
    AddressField,
    DocumentedSection,
    InterfaceAddressField,
    InterfaceField,
    KeyField,
    NetworkField,
    describe_validation_error,
)
from wgmap.errors import ConfigError
from wgmap.identifiers import TenantId
from wgmap.protocol.assignments import MAX_ROUTES
from wgmap.protocol.shared_gateways import LINK_NETWORK, LINK_PREFIX, ListedTenant
from wgmap_agent.config import MAX_ROUTED_NETWORKS, RouteField
from wgmap_agent.core.prefixes import overlaps

INTERFACE = "handoff"  # in the tenant's namespace
REFUSED = "refused"  # in place of a digest, if a tenant has an entry that it may not use
NO_ENTRY = "its Internet is cut off: it has a hand-off, but no entry in tenants.toml"
NO_INTERNET = "its Internet is cut off: that is handed off, but its entry lacks the key internet"
_TABLE = 100  # of the way to the Internet
_PRIORITY = 5000  # of the first policy rule, after those of the agent
_LAST_RESORT = 1 << 20  # a metric
# Linux deletes an interface's IPv4 routes with its last address. No packet gets this one.
_ANCHOR = "127.0.0.2/32 scope host"


class Handoff(DocumentedSection):
    """``[handoff.TENANT]``: a link from the tenant of that name to your own router."""

    instance_id: TenantId = Field(strict=True, ge=0, lt=1 << 32)
    """The tenant's instance ID, as in `wgmap tenant show`. A later tenant of the same name does
    not get the link."""
    signer: KeyField | None = None
    """Public signing key of a signed tenant, as `wgmap trust init` prints it; absent: the tenant
    is not signed."""
    interface: InterfaceField
    """Interface of this machine that leads to the router, such as a VLAN. It must have no address,
    and serve nothing else."""
    addresses: tuple[InterfaceAddressField, ...] = Field(min_length=1, max_length=2)
    """The active machine's address on that link, as ADDRESS/LENGTH; one for each IP version."""
    next_hops: tuple[AddressField, ...] = Field(min_length=1, max_length=2)
    """The router's address on that link; one for each IP version."""
    routes: tuple[RouteField, ...] = Field(min_length=1, max_length=MAX_ROUTES)
    """Networks behind the router. The tenant reaches those that you approve with `wgmap group set
    --route`."""
    internet: tuple[NetworkField, ...] = Field(default=(), max_length=MAX_ROUTED_NETWORKS)
    """Networks of the tenant whose Internet traffic goes to the router, without NAT. Its other
    addresses then have no Internet."""
    inbound: bool | None = Field(default=None, strict=True)
    """**Let the Internet open connections to the devices in `internet`**, while the tenant has no
    policy; absent: true, but false with a `signer`, because a policy is not signed."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.interface.startswith(LINK_PREFIX):
            raise ValueError(f"interface: names that begin with {LINK_PREFIX} are wgmap's own")
        links = {each.version: each for each in self.addresses}
        versions = sorted(hop.version for hop in self.next_hops)
        if len(links) < len(self.addresses) or versions != sorted(links):
            raise ValueError("give one address and one next hop for each IP version")
        for hop in self.next_hops:
            if hop not in links[hop.version].network or hop == links[hop.version].ip:
                raise ValueError(f"next_hops: {hop} is no neighbour of {links[hop.version]}")
        for network in (*self.routes, *self.internet, *(each.network for each in self.addresses)):
            if network.version not in links:
                raise ValueError(f"{network} needs an IPv{network.version} address and next hop")
            if not network.prefixlen:
                raise ValueError(f"for {network}, list the tenant's own networks in internet")
            if overlaps(network, [ip_network(LINK_NETWORK)]):
                raise ValueError(f"{network} overlaps {LINK_NETWORK}, which the machine uses")
        return self

    @property
    def admits_inbound(self) -> bool:
        """The value of ``inbound``, or its default for this tenant."""
        return self.signer is None if self.inbound is None else self.inbound

    @property
    def digest(self) -> str:
        """A value that changes with any setting."""
        return hashlib.sha256(repr(self.model_dump(exclude_defaults=True)).encode()).hexdigest()

    def describe_silence(self, hops: Iterable[IPAddress]) -> str:
        """Return the phrase that says that these next hops do not answer."""
        return f"the router does not answer at {' and '.join(map(str, hops))} on {self.interface}"

    def route_commands(self, hop: IPAddress) -> Iterator[str]:
        """Yield the ``ip -batch`` lines for one IP version's routes, which vanish with the link."""
        via = f"via {hop} dev {INTERFACE} onlink"  # The standby has no address on the link.
        if hop.version == 4:
            yield f"address add {_ANCHOR} dev {INTERFACE}"
        yield from (
            f"route add {each} {via}" for each in self.routes if each.version == hop.version
        )
        if any(each.version == hop.version for each in self.internet):
            yield f"route add default {via} table {_TABLE}"

    def fallback_commands(self) -> Iterator[str]:
        """Yield the ``ip -batch`` lines for the routes that apply while the link is gone.

        They keep the traffic for the router from taking the machine's uplink instead.
        """
        for network in self.routes:
            yield f"route replace unreachable {network} metric {_LAST_RESORT}"
        for default in sorted({str(each.supernet(new_prefix=0)) for each in self.internet}):
            yield f"route replace unreachable {default} table {_TABLE} metric {_LAST_RESORT}"

    def policy_commands(self, hop: IPAddress) -> Iterator[str]:
        """Yield the ``ip -batch`` lines for one IP version's rules, which outlast the link."""
        sources = [each for each in self.internet if each.version == hop.version]
        if not sources:
            return
        yield f"rule add priority {_PRIORITY} lookup main suppress_prefixlength 0"
        yield from (
            f"rule add priority {_PRIORITY + 1} from {own} table {_TABLE}" for own in sources
        )
        # Our ICMP errors must reach the Internet's senders, but the tunnels stay with the machine.
        if hop.version == 4:
            yield f"rule add priority {_PRIORITY + 2} iif lo ipproto icmp table {_TABLE}"
        else:  # The agent offers its exit in IPv6 only if it has a route of its own.
            yield f"rule add priority {_PRIORITY + 2} iif lo ipproto udp unreachable"
            yield f"rule add priority {_PRIORITY + 3} iif lo table {_TABLE}"


class Handoffs:
    """The entries of a machine's file, each of which is validated alone.

    Attributes:
        valid: The valid entries, by the tenant's name.
        errors: What is wrong with each of the others, likewise.
        interfaces: The operator's interfaces that any entry names, valid or not.
    """

    def __init__(self, entries: Mapping[str, Any]) -> None:
        parsed: dict[str, Handoff] = {}
        self.errors: dict[str, str] = {}
        for name, entry in entries.items():
            try:
                parsed[name] = Handoff.model_validate(entry)
            except ValidationError as error:
                reason = describe_validation_error(error, "")
                self.errors[name] = reason.removeprefix(": ")
        uses = Counter(handoff.interface for handoff in parsed.values())
        for name, handoff in parsed.items():
            if uses[handoff.interface] > 1:
                self.errors[name] = f"interface: another entry names {handoff.interface} too"
        self.valid = {name: each for name, each in parsed.items() if name not in self.errors}
        named = _index(entries, "interface", TypeAdapter(InterfaceField))
        self.interfaces: list[str] = [each for each in named if not each.startswith(LINK_PREFIX)]
        self._by_instance_id = _index(entries, "instance_id", TypeAdapter(int))
        signers = _index(entries, "signer", TypeAdapter(KeyField))
        self._by_signer = {bytes(key): name for key, name in signers.items()}

    def __bool__(self) -> bool:
        """Return whether the file has any entry, valid or not."""
        return bool(self.valid or self.errors)

    def __contains__(self, name: str) -> bool:
        """Return whether the file has an entry of that name, valid or not."""
        return name in self.valid or name in self.errors

    def entry_for(self, tenant: ListedTenant, instance_id: TenantId) -> str | None:
        """Return the name of the entry that has a tenant's name, or else its ID or its signer.

        The ID counts only if the tenant's group has approved routes, as that of every hand-off has.
        Otherwise a mistyped ID would stop whichever tenant has that number.
        """
        if tenant.name in self:
            return tenant.name
        by_id = self._by_instance_id.get(instance_id) if tenant.has_routes else None
        return self._by_signer.get(tenant.signer) if by_id is None else by_id

    def disagreement(self, tenant: ListedTenant) -> str:
        """Return what this file lacks of the hand-off that the servers list for a tenant, or ""."""
        if tenant.name not in self:
            has_handoff = tenant.has_routes or tenant.offers_routes or tenant.is_handed_off
            return NO_ENTRY if has_handoff else ""
        handoff = self.valid.get(tenant.name)
        return NO_INTERNET if tenant.is_handed_off and handoff and not handoff.internet else ""

    def restrict(self, tenant: ListedTenant) -> ListedTenant:
        """Return a listed tenant without the machine's NAT, if its Internet may be handed off."""
        handoff = self.valid.get(tenant.name)
        may_be_handed_off = handoff.internet if handoff else tenant.name in self.errors
        if may_be_handed_off or self.disagreement(tenant):
            return replace(tenant, has_exit=False)
        return tenant

    def check(self, source: str) -> None:
        """Raise ConfigError for the first invalid entry. ``source`` names the file."""
        for name, reason in self.errors.items():
            raise ConfigError(f"{source}: handoff.{name}: {reason}")

    def of(self, tenant: ListedTenant, instance_id: TenantId) -> Handoff | None:
        """Return a tenant's hand-off, if it has an entry. Raises ConfigError if it may not use it.

        Both arguments are the servers' word, but only the holder of a signing key can use a tenant
        that is listed with it: see ``derive_certified_keys``.
        """
        name = tenant.name
        signer = tenant.signer
        handoff = self.valid.get(name)
        entry = self.entry_for(tenant, instance_id)
        if entry not in {None, name}:
            reason = f"handoff.{entry} has its instance_id or signer; rename or remove that entry"
        elif handoff is None:
            reason = self.errors.get(name, "")
        elif handoff.instance_id != instance_id:
            reason = f"instance_id: the tenant of this name has {instance_id}"
        elif signer and handoff.signer is None:
            reason = "signer: is required, because the tenant is signed"
        elif bytes(handoff.signer or b"") != signer:
            reason = "signer: the servers list the tenant with another key, or none"
        else:
            reason = ""
        if reason:
            raise ConfigError(f"its hand-off in tenants.toml: {reason}")
        return handoff


def _index(entries: Mapping[str, Any], key: str, parser: TypeAdapter[Any]) -> dict[Any, str]:
    """Return the entries' names by their value of one key, even if their other keys are invalid."""
    names = {}
    for name, entry in entries.items():
        if isinstance(entry, Mapping) and key in entry:
            with suppress(ValidationError):
                names[parser.validate_python(entry[key])] = name
    return names
