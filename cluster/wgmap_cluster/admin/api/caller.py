"""The caller of a request, and the part of the cluster that it may see.

A token can be bound to one tenant. Handlers find tenants and peers only through the
``Caller``, to which another tenant's look exactly like those that do not exist.
"""

from typing import NamedTuple

from wgmap.errors import ConflictError, ForbiddenError, NotFoundError
from wgmap_cluster.state.peer_spec import PeerKind
from wgmap_cluster.state.rows import Peer, Role
from wgmap_cluster.state.state import State


class Caller(NamedTuple):
    """The rights of a request. Clients give a tenant by name, and handlers also by number."""

    role: Role
    tenant: int | None = None  # the only one that it sees; None: the whole cluster

    @property
    def is_tenant(self) -> bool:
        """Whether the caller is limited to one tenant."""
        return self.tenant is not None

    def sees(self, tenant: int | None) -> bool:
        """Return whether a row of a tenant is visible. None stands for the cluster's rows."""
        return self.tenant is None or tenant == self.tenant

    def select_tenant(self, state: State, given: int | str | None) -> int | None:
        """Return the tenant to list, or None for all of them. Raises NotFoundError."""
        if given is None:
            return self.tenant
        row = state.tenant(given) if isinstance(given, int) else state.tenant_named(given)
        if row is None or not self.sees(row.number):
            missing = f"tenant {given}" if isinstance(given, str) else "such tenant"
            raise NotFoundError(f"no {missing}; see wgmap tenant list")
        return row.number

    def find_tenant(self, state: State, given: int | str | None) -> int:
        """Return the tenant to use: by default the caller's, or 0. Raises NotFoundError."""
        return self.select_tenant(state, given) or 0

    def find_peer(
        self, state: State, name: str, given: int | str | None, kind: PeerKind | None = None
    ) -> Peer:
        """Return a peer. The tenant may be left out if only one has a peer of that name.

        With ``kind``, other peers are ignored. Raises NotFoundError, or ConflictError if the name
        is ambiguous.
        """
        tenant = self.select_tenant(state, given)
        candidates = sorted(state.names) if tenant is None else [tenant]
        peers = [peer for number in candidates if (peer := state.peer(name, number))]
        peers = [peer for peer in peers if kind in (None, peer.spec.kind)]
        if not peers:
            raise NotFoundError(f"no {kind or 'peer'} named {name!r}")
        if len(peers) > 1:
            labels = " and ".join(state.tenant_label(peer.tenant) for peer in peers[:2])
            raise ConflictError(f"the tenants {labels} both have a peer {name}; give --tenant")
        return peers[0]

    def forbid_tenant(self, what: str) -> None:
        """Raise ForbiddenError for a tenant. ``what`` completes "it may not"."""
        if self.is_tenant:
            raise ForbiddenError(f"this token is limited to one tenant, so it may not {what}")


ROOT = Caller(Role.ADMIN)
