"""The caller of a request, and the part of the cluster that it may see.

A token can be bound to one tenant. Handlers find tenants and peers only through the
``Caller``, which reports other tenants and their peers as not found.
"""

from itertools import islice
from typing import NamedTuple

from wgmap.errors import ConflictError, ForbiddenError, NotFoundError
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_cluster.state.peer_spec import PeerKind
from wgmap_cluster.state.rows import Peer, Role
from wgmap_cluster.state.state import State


class Caller(NamedTuple):
    """The rights of an API request: its role, and the tenant to which it is limited, if any."""

    role: Role
    tenant: TenantId | None = None  # the only tenant that the caller sees; None: the whole cluster

    @property
    def is_tenant(self) -> bool:
        """Whether the caller is limited to one tenant."""
        return self.tenant is not None

    def sees(self, tenant: TenantId | None) -> bool:
        """Return whether the caller may see a tenant's rows, or with None the cluster's rows."""
        return self.tenant is None or tenant == self.tenant

    def select_tenant(self, state: State, given: int | str | None) -> TenantId | None:
        """Return the tenant to list, or None for all of them. Raises NotFoundError."""
        if given is None:
            return self.tenant
        row = state.tenant(TenantId(given)) if isinstance(given, int) else state.tenant_named(given)
        if row is None or not self.sees(row.number):
            missing = f"tenant {given}" if isinstance(given, str) else "such tenant"
            raise NotFoundError(f"no {missing}; see wgmap tenant list")
        return row.number

    def find_tenant(self, state: State, given: int | str | None) -> TenantId:
        """Return the number of the given tenant, or else the caller's, or else 0 (``default``).

        Raises NotFoundError if the given tenant does not exist or is hidden from the caller.
        """
        return self.select_tenant(state, given) or DEFAULT_TENANT

    def cursor_tenant(self, state: State, given: str) -> TenantId:
        """Return the tenant's number in a paging cursor. Raises NotFoundError for an unknown name.

        The server's own cursors have the number, because between two pages a tenant can be renamed
        or deleted, and another can take its name. A number is only a position in the list's order:
        it is not looked up, so it tells nothing about other tenants.
        """
        if given.isascii() and given.isdigit():
            return TenantId(int(given))
        return self.find_tenant(state, given)

    def find_peer(
        self, state: State, name: str, given: int | str | None, kind: PeerKind | None = None
    ) -> Peer:
        """Return a peer. The tenant may be left out if the name is unique in the cluster.

        With ``kind``, other peers are ignored. Raises NotFoundError, or ConflictError if the name
        is ambiguous.
        """
        tenant = self.select_tenant(state, given)
        candidates = state.tenants_with_peer(name) if tenant is None else [tenant]
        named = filter(None, (state.peer(name, number) for number in candidates))
        peers = list(islice((peer for peer in named if kind in (None, peer.spec.kind)), 2))
        if not peers:
            raise NotFoundError(f"no {kind or 'peer'} named {name!r}")
        if len(peers) > 1:
            labels = " and ".join(state.tenant_label(peer.tenant) for peer in peers)
            raise ConflictError(f"the tenants {labels} both have a peer {name}; give --tenant")
        return peers[0]

    def forbid_tenant(self, what: str) -> None:
        """Raise ForbiddenError if the caller is limited to one tenant.

        ``what`` completes the message "only the cluster's operators can ...".
        """
        if self.is_tenant:
            raise ForbiddenError(
                f"only the cluster's operators can {what}, so ask your provider;"
                " this token is limited to one tenant"
            )


ROOT = Caller(Role.ADMIN)
