"""What the servers know of a tenant's hand-off at a shared gateway: its routes.

The link itself is only in the machines' own files. Their agents offer its routes, as any subnet
router does, and an operator approves them on the tenant's group.
"""

from typing_extensions import TypedDict

from wgmap.identifiers import TenantId
from wgmap_cluster.state.prefixes import is_covered, text
from wgmap_cluster.state.state import State


class HandoffView(TypedDict):
    """A tenant's link from its shared gateway to a router of the operator."""

    routes: list[str]  # that are approved with `wgmap group set --route`
    unapproved: list[str]  # that a machine offers, and of which no part is approved
    unoffered: list[str]  # those of ``routes`` that a machine refuses, as its file lacks them


def view(state: State, tenant: TenantId) -> HandoffView | None:
    """Return a tenant's hand-off, or None if no route is offered or approved."""
    peers = state.managed_peers(tenant)
    approved = [route for peer in peers for route in peer.spec.group_routes]
    offers = [peer.report.routes for peer in peers if peer.report]
    offered = sorted({route for routes in offers for route in routes})
    if not (approved or offered):
        return None
    unapproved = (wide for wide in offered if not any(is_covered(own, [wide]) for own in approved))
    unoffered = (own for own in approved if not all(is_covered(own, routes) for routes in offers))
    return {
        "routes": list(map(text, approved)),
        "unapproved": list(map(text, unapproved)),
        "unoffered": list(map(text, unoffered)),
    }
