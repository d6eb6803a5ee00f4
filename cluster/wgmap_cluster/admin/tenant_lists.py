"""Derives from the state the list of tenants that a shared gateway's machines must serve."""

from ipaddress import ip_address

from wgmap.protocol.shared_gateways import SEATS, ListedMember, ListedTenant, TenantList
from wgmap.wg.keys import PublicKey
from wgmap_cluster.peer_config.agent_config import render_identity
from wgmap_cluster.peer_config.device_file import DEFAULT_DOMAIN
from wgmap_cluster.state.prefixes import is_host
from wgmap_cluster.state.rows import Gateway, Placement, Tenant
from wgmap_cluster.state.state import State


def placed_tenants(state: State, gateway: str) -> list[tuple[Tenant, Placement]]:
    """Return all tenants of a gateway, in the order of their slots."""
    tenants = (state.tenants[number] for _, number in sorted(state.slots_of(gateway).items()))
    return [(tenant, tenant.placement) for tenant in tenants if tenant.placement]


def is_complete(state: State, tenant: Tenant) -> bool:
    """Return whether a tenant has its shared gateway's group and both of that group's members.

    They can be missing after a restore that revoked them.
    """
    return len(state.managed_peers(tenant.number)) == 1 + len(SEATS)


class TenantLists:
    """Builds each gateway's tenant list. Machines poll every second, so entries are cached."""

    def __init__(self) -> None:
        self._entries: dict[str, dict[object, ListedTenant]] = {}  # by gateway, then by sources

    def build(self, state: State, gateway: Gateway) -> TenantList:
        """Return the list of tenants that a shared gateway must serve."""
        known = self._entries.get(gateway.name, {})
        cluster = frozenset((*state.servers.values(), state.last_cluster_key()))
        entries: dict[object, ListedTenant] = {}
        for tenant, placement in placed_tenants(state, gateway.name):
            if tenant.suspended or placement.leaving or not is_complete(state, tenant):
                continue
            revisions = tuple(peer.revision for peer in state.managed_peers(tenant.number))
            sources = cluster, tenant, revisions
            entries[sources] = known.get(sources) or _entry(state, tenant, placement)
        self._entries[gateway.name] = entries
        address = str(ip_address(gateway.address))
        key = str(PublicKey(gateway.public_key))
        return TenantList(gateway.name, address, key, tuple(entries.values()), state.is_large)


def _entry(state: State, tenant: Tenant, placement: Placement) -> ListedTenant:
    group, *members = state.managed_peers(tenant.number)
    addresses = filter(is_host, group.spec.prefixes)
    return ListedTenant(
        id=placement.id,
        name=tenant.name,
        slot=placement.slot,
        salt=str(PublicKey(placement.salt)),
        gateway_key=str(PublicKey(group.spec.stock_key)),
        has_exit=tenant.gateway_exit,
        resolvers=tuple(str(ip_address(prefix[1:])) for prefix in addresses),
        domain=tenant.domain or DEFAULT_DOMAIN,
        members=tuple(
            ListedMember(
                seat,
                str(PublicKey(member.control_key)),
                render_identity(member, state),
                member.spec.certificate,
            )
            for seat, member in zip(SEATS, members, strict=True)
        ),
        signer=placement.signer,
        signer_salt=placement.signer_salt,
    )
