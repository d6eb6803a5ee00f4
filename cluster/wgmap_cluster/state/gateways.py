"""Rules for shared gateways: the pairs of machines, and the placement and removal of tenants.

To *place* a tenant on a shared gateway is to give it a slot, which decides its UDP ports, and to
enrol three peers in it: a group, which is its gateway, and one member for each of the two machines.
To leave, these peers are deleted one at a time, and the slot is freed last.

``wgmap.protocol.shared_gateways`` has the contract with the machines, and ``placements`` the rules
for a placed tenant.
"""

from msgspec.structs import replace

from wgmap.identifiers import PeerNumber
from wgmap.protocol.shared_gateways import (
    LINK_NETWORK,
    REPORT_INTERVAL_S,
    SEATS,
    SIGNED_GROUP,
    SILENCE_S,
    ports_of,
)
from wgmap_cluster.state import commands, groups, life_cycle, peers, placements
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.changes import (
    changed,
    fully,
)
from wgmap_cluster.state.commands import Applied, NewPeer, Reason, RefusedError
from wgmap_cluster.state.peer_spec import GroupSpec, PeerSpec
from wgmap_cluster.state.prefixes import covers, host, problem, text
from wgmap_cluster.state.rows import (
    ANY_GATEWAY,
    NO_GATEWAY,
    Peer,
    Placement,
    Row,
    Seat,
    Tenant,
    tombstone,
)
from wgmap_cluster.state.state import State
from wgmap_cluster.state.tenants import require_tenant, revised

MAX_GATEWAYS = 64
RENEWAL_S = 1.5 * REPORT_INTERVAL_S  # Every second unchanged report of a machine enters the log.


def add_gateway(state: State, command: commands.AddGateway) -> Applied:
    """Add a shared gateway. Its address and key are fixed, because all devices store them."""
    new = command.gateway
    if old := state.gateways.get(new.name):
        if (old.address, old.public_key) != (new.address, new.public_key):
            detail = f"gateway {old.name} exists, and its address and key cannot change"
            raise RefusedError(Reason.NAME_TAKEN, f"{detail}; add one of another name")
        if old.max_tenants != new.max_tenants:
            advice = "change its limit with wgmap gateway set"
            raise RefusedError(Reason.NAME_TAKEN, f"gateway {old.name} exists; {advice}")
        return Applied(subjects=0)
    if new.name in {ANY_GATEWAY, NO_GATEWAY}:
        raise RefusedError(Reason.INVALID, f"--gateway {new.name} has a meaning; use another name")
    if len(state.gateways) >= MAX_GATEWAYS:
        raise RefusedError(Reason.LIMIT, f"more than {MAX_GATEWAYS} gateways")
    _check_address(state, new.address)
    detail = f"address {text(host(new.address))}, most tenants {new.max_tenants}"
    entry = "add gateway", new.name, detail
    return Applied((new, *record(state, command.origin, entry)))


def _check_address(state: State, address: bytes) -> None:
    if reason := problem(host(address), ()):
        raise RefusedError(Reason.INVALID, reason)
    if covers(placements.LINKS, host(address)):
        raise RefusedError(Reason.INVALID, f"the machines use {LINK_NETWORK} for their tenants")
    for other in state.gateways.values():
        if other.address == address:
            raise RefusedError(Reason.IN_USE, f"gateway {other.name} has this address")


def set_gateway(state: State, command: commands.SetGateway) -> Applied:
    """Change a shared gateway's maximum of tenants. Tenants beyond a lowered limit stay."""
    old = placements.require_gateway(state, command.name)
    new = replace(old, max_tenants=command.max_tenants)
    if new == old:
        return Applied(subjects=0)
    entry = (
        "set gateway",
        new.name,
        fully(changed("most tenants", old.max_tenants, new.max_tenants)),
    )
    return Applied((new, *record(state, command.origin, entry)))


def delete_gateway(state: State, command: commands.DeleteGateway) -> Applied:
    """Delete a gateway that no tenant uses or has chosen, with its seats and tokens."""
    gateway = placements.require_gateway(state, command.name)
    users = set(state.slots_of(gateway.name).values())
    users |= state.gateway_index.chosen_by[gateway.name]
    if users:
        first = state.tenant_label(min(users))
        advice = f"take each off it first, as with wgmap tenant set {first} --gateway none"
        raise RefusedError(Reason.IN_USE, f"gateway {gateway.name} has tenants; {advice}")
    tokens = sorted(state.gateway_index.tokens[gateway.name])
    rows: list[Row] = [state.tokens[name] for name in tokens]
    rows += filter(None, state.seats_of(gateway.name).values())
    rows.append(gateway)
    audit_rows = record(state, command.origin, ("delete gateway", gateway.name, ""))
    return Applied((*map(tombstone, rows), *audit_rows))


def is_silent(seat: Seat, unix_time: float) -> bool:
    """Return whether a shared gateway's machine has stopped sending status reports."""
    return unix_time - seat.seen_s >= SILENCE_S


def report_seat(state: State, command: commands.ReportSeat) -> Applied:
    """Store the status report of a shared gateway's machine, unless it repeats a recent one."""
    new = command.seat
    placements.require_gateway(state, new.gateway)
    old = state.seats.get(new.key)
    if old and replace(old, seen_s=new.seen_s) == new and abs(new.seen_s - old.seen_s) < RENEWAL_S:
        return Applied(subjects=0)
    return Applied((new,))


def set_handoff(state: State, command: commands.SetHandoff) -> Applied:
    """Record that a tenant's Internet is handed off, or end that (ADR 48).

    The end also forgets the routes that the members offer, because a dead machine would offer them
    for ever. A running machine reports its routes, and its hand-offs, again.
    """
    tenant = require_tenant(state, command.tenant)
    if command.is_handed_off and tenant.is_handed_off:  # Both machines report it.
        return Applied(subjects=0)
    rows: list[Row] = [revised(replace(tenant, is_handed_off=command.is_handed_off))]
    if not command.is_handed_off:
        rows += [
            replace(peer, report=replace(peer.report, routes=()))
            for peer in state.managed_peers(tenant.number)
            if peer.report and peer.report.routes
        ]
    action = "begin hand-off" if command.is_handed_off else "end hand-off"
    entry = action, tenant.name, "of the Internet", tenant.number
    return Applied((*rows, *record(state, command.origin, entry)))


def place_tenant(state: State, command: commands.PlaceTenant) -> Applied:
    """Place a tenant on a shared gateway, with a slot, a group and two members. Idempotent."""
    tenant = require_tenant(state, command.tenant)
    if tenant.placement is not None:
        _check_same_signer(tenant, tenant.placement, command.signed)
        return Applied(subjects=0)
    if tenant.deleting:
        raise RefusedError(Reason.DELETING)
    gateway = placements.require_gateway(state, command.gateway)
    is_allowed = tenant.gateway in {ANY_GATEWAY, gateway.name}
    if not is_allowed or gateway.public_key != command.derived_from:
        raise RefusedError(Reason.CHANGED, f"the gateway of tenant {tenant.name}; try again")
    placements.check_capacity(state, gateway)
    placements.check_overlay(state, tenant)
    slot = state.gateway_index.next_slot(gateway)
    added = _managed_peers(state, command, tenant, slot)
    group, *members = (peer.number for peer in added)
    placement = Placement(
        gateway.name, slot, command.salt, group, tuple(members), placed_s=command.wall_s
    )
    if command.signed:
        placement = replace(
            placement, signer=command.signed.signer, signer_salt=command.signed.salt
        )
    rows: list[Row] = [replace(gateway, last_slot=slot), replace(tenant, placement=placement)]
    for peer in added:
        groups.check_kind(peer)
        peers.check_conflicts(state, peer)
        rows += [*_claim_name(state, peer), peer]
    entries = (("enrol", peer.name, peer.spec.description, peer.tenant) for peer in added)
    cluster = replace(state.cluster, last_peer=added[-1].number)
    return Applied((*rows, *record(state, command.origin, *entries, cluster=cluster)))


def _check_same_signer(
    tenant: Tenant, placement: Placement, signed: commands.SignedPlacement | None
) -> None:
    if signed is None:
        return
    if placement.leaving:
        raise RefusedError(Reason.CHANGED, f"{tenant.name} is leaving its gateway; try again")
    if (placement.signer, placement.signer_salt) != (signed.signer, signed.salt):
        detail = f"{tenant.name} is on gateway {placement.gateway} with other keys"
        advice = f"delete its devices, and run wgmap tenant set {tenant.name} --gateway none"
        raise RefusedError(Reason.IN_USE, f"{detail}; {advice}, and then --gateway {ANY_GATEWAY}")


def _managed_peers(
    state: State, command: commands.PlaceTenant, tenant: Tenant, slot: int
) -> list[Peer]:
    """Return the peers to enrol for a tenant on a shared gateway: its group, then the members."""
    gateway = state.gateways[command.gateway]
    pools = placements.free_device_pool(state, tenant)
    group = state.cluster.last_peer + 1
    settings = GroupSpec(gateway.address, command.group_key, ports_of(slot).devices)
    common = PeerSpec(description="shared gateway")
    spec = replace(common, prefixes=pools, is_exit=tenant.gateway_exit, as_group=settings)
    name = SIGNED_GROUP if command.signed else gateway.name
    requested = [NewPeer(name, tenant.number, spec)]
    for seat, key in zip(SEATS, command.control_keys, strict=True):
        spec = replace(common, prefixes=placements.member_addresses(pools, seat), group=group)
        requested.append(NewPeer(f"{name}-{seat}", tenant.number, spec, key))
    if command.signed:
        requested = [
            replace(peer, spec=replace(peer.spec, certificate=certificate))
            for peer, certificate in zip(requested, command.signed.certificates, strict=True)
        ]
    return [
        peers.new_row(state, peer, PeerNumber(number))
        for number, peer in enumerate(requested, group)
    ]


def _claim_name(state: State, peer: Peer) -> list[Row]:
    holder = state.peer(peer.name, peer.tenant)
    if holder is not None and not holder.revoked:
        detail = f"the shared gateway needs the name of the peer {holder.name}; rename that"
        raise RefusedError(Reason.IN_USE, detail)
    return [tombstone(holder)] if holder else []


def leave_gateway(state: State, command: commands.LeaveGateway) -> Applied:
    """Take one step in removing a tenant from a shared gateway.

    Each step deletes one of the tenant's peers that run there, and the last frees its slot.
    """
    tenant = require_tenant(state, command.tenant)
    if tenant.placement is None or not tenant.placement.leaving:
        return Applied(subjects=0)
    if remaining := state.managed_peers(tenant.number):
        deletion = commands.DeletePeer(remaining[-1].name, tenant.number, command.origin)
        return life_cycle.delete_peer(state, deletion)
    return Applied((replace(tenant, placement=None),))
