"""Repeats, in the state of a backup, the withdrawals that a newer state of its cluster shows.

=================================================  =========================================
in the newer state                                 in the restored one
=================================================  =========================================
a peer or a token is revoked                       the same, and the peer's key stays barred
a peer or a tenant is suspended                    the same
a peer or a tenant is deleted                      it is suspended
a peer has another key, or is in another tenant    it is suspended
a peer has another owner, or an earlier end date   it is suspended
=================================================  =========================================

A deletion becomes a suspension because a restore is also how a mistaken deletion is undone. Nothing
that gives a right is taken from the newer state (ADR 11).

This runs in ``wgmap restore`` on a private copy, which no log backs. It uses the rules of the
everyday commands, so the copy stays valid, and its audit trail records each step.
"""

from collections.abc import Iterator
from contextlib import suppress
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_cluster.state import commands, life_cycle, sites, suspension, tokens
from wgmap_cluster.state.commands import Applied, Origin, RefusedError
from wgmap_cluster.state.key_owners import owners_of_key
from wgmap_cluster.state.rows import DEFAULT_TENANT_ROW, Audit, Peer
from wgmap_cluster.state.state import State

_ORDER = ("device", "host", "group")  # A group can be revoked only after its devices and members.
# By the action in the audit trail. A resumption ends a suspension.
_CAUSES = {"revoke": "revoked", "delete": "deleted", "suspend": "suspended", "resume": ""}


class Kept(NamedTuple):
    """A withdrawal that was repeated."""

    kind: str  # peer | tenant | token
    name: str  # of a peer: [TENANT/]NAME
    state: str  # revoked | suspended | deleted
    cause: str  # revoked | suspended | deleted | moved | rekeyed


def continues(other: State, backup: State) -> bool:
    """Return whether a state has the whole history of a backup, so that what it lacks has ended.

    The cluster of ``other`` may have been restored from that backup, or from a later one.
    """
    last = backup.audit.get(backup.cluster.last_audit)
    same = other.audit.get(backup.cluster.last_audit)
    if last is None or same is None:
        return False
    return replace(same, clock=last.clock) == last  # A restore shifts the clock.


def was_restored_from(other: State, cluster_id: bytes) -> bool:
    """Return whether a state's cluster was made from any backup of the cluster with this ID."""
    rows = other.audit.values()
    return any(row.action == "restore" and cluster_id.hex() in row.detail for row in rows)


def _cause_of_suspension(old: Peer, new: Peer) -> str | None:
    """Return why a backup's peer would have a right that it has lost since, if it would."""
    if (new.control_key, new.spec.stock_key) != (old.control_key, old.spec.stock_key):
        return "rekeyed"
    ends_earlier = (new.spec.until or inf) < (old.spec.until or inf)
    if ends_earlier or new.spec.owner != old.spec.owner:
        return "changed in its owner or end date"
    return "suspended" if new.suspended else None


class Withdrawals:
    """Changes ``state``, which is a backup's, by the withdrawals of one newer state."""

    def __init__(self, state: State, newer: State, last_common_entry: int) -> None:
        """Prepare the change. ``last_common_entry`` is the backup's last audit number."""
        self._state = state
        self._newer = newer
        self._last_common_entry = last_common_entry
        # An interrupted restore continues only with the same bytes, so no clock is read.
        last = newer.audit.get(newer.cluster.last_audit)
        self._origin = Origin(
            last.server if last else "restore", "restore", last.wall if last else ""
        )
        # Agents have seen the newer state's revocation numbers, and its revocations name its peers.
        cluster = replace(
            state.cluster,
            last_peer=max(state.cluster.last_peer, newer.cluster.last_peer),
            last_revocation=max(state.cluster.last_revocation, newer.cluster.last_revocation),
        )
        state.put(cluster)

    def repeat_all(self) -> list[Kept]:
        """Repeat all withdrawals. The newer state must have the backup's whole history."""
        kept = [*self._revoke_barred(), *self._end_peers()]
        self._bar_other_keys()
        self._keep_handoffs()
        return [*kept, *self._suspend_tenants(), *self._revoke_tokens()]

    def repeat_revocations(self) -> list[Kept]:
        """Repeat only the revocations of keys, which need no common history."""
        kept = list(self._revoke_barred())
        self._bar_other_keys()
        return kept

    def _revoke_barred(self) -> Iterator[Kept]:
        for peer in self._peers():
            if (peer.control_key or peer.spec.stock_key) in self._newer.barred:
                yield from self._revoke(peer)

    def _bar_other_keys(self) -> None:
        """Copy the revocations of keys that were enrolled only after the backup."""
        state = self._state
        for key, row in self._newer.barred.items():
            # When a revocation is forgotten, the row of the peer that it names is deleted too.
            named = state.peers.get(row.peer)
            is_in_use = (named is not None and not named.revoked) or any(owners_of_key(state, key))
            if not is_in_use and key not in state.barred and self._has_tenant(row.tenant):
                number = state.cluster.last_revocation + 1
                state.put(replace(row, number=number))
                state.put(replace(state.cluster, last_revocation=number))

    def _peers(self) -> list[Peer]:
        peers = (peer for peer in self._state.peers.values() if not peer.revoked)
        return sorted(peers, key=lambda peer: (_ORDER.index(peer.spec.kind), peer.number))

    def _has_tenant(self, number: TenantId) -> bool:
        """Return whether both states have the same tenant under a number."""
        old, new = self._state.tenant(number), self._newer.tenant(number)
        return old is not None and new is not None and old.first_audit == new.first_audit

    def _later_entries(self) -> list[Audit]:
        """Return the newer state's audit entries since the backup, the oldest first.

        They outlive a tenant, whose deletion takes its revocations, peers and tokens along.
        """
        audit = self._newer.audit
        return [audit[number] for number in sorted(audit) if number > self._last_common_entry]

    def _audited_ends(self) -> dict[tuple[TenantId | None, str], str]:
        """Return why a peer has lost its access since the backup, by its tenant and name."""
        causes: dict[tuple[TenantId | None, str], str] = {}
        for entry in self._later_entries():
            peer = entry.tenant, entry.subject
            if entry.action in _CAUSES and causes.get(peer, "") in ("", "suspended"):
                causes[peer] = _CAUSES[entry.action]
        return causes

    def _end_sign_ins(self) -> None:
        for peer in self._peers():
            new = self._newer.peers.get(peer.number)
            if peer.spec.owner and new and new.earliest_sign_in > peer.earliest_sign_in:
                ended = replace(peer, earliest_sign_in=new.earliest_sign_in, kept_sign_in=0)
                self._state.put(ended)

    def _end_peers(self) -> Iterator[Kept]:
        self._end_sign_ins()
        audited = self._audited_ends()
        for peer in self._peers():
            new = self._newer.peers.get(peer.number)
            if not self._has_tenant(peer.tenant):  # Its tenant is suspended as a whole.
                # The trail has only a name, which another peer may have had, so no key is barred.
                if cause := audited.get((peer.tenant, peer.name)):
                    yield from self._suspend(peer, cause, locks=True)
            elif new is None:
                yield from self._end_deleted(peer)
            elif new.revoked:
                yield from self._revoke(peer)
            elif new.tenant != peer.tenant:
                yield from self._suspend(peer, "moved", locks=True)
            elif cause := _cause_of_suspension(peer, new):
                yield from self._suspend(peer, cause, locks=new.locked)
            elif not peer.suspended:  # After a resumption, agents reject its former ID.
                self._state.put(replace(peer, id=new.id))

    def _end_deleted(self, peer: Peer) -> Iterator[Kept]:
        if peer.spec.ephemeral:  # While it is suspended, nothing would delete it.
            command = commands.DeletePeer(peer.name, peer.tenant, self._origin)
            self._apply(life_cycle.delete_peer(self._state, command))
            yield Kept("peer", self._path(peer), "deleted", "deleted")
        else:
            yield from self._suspend(peer, "deleted", locks=False)

    def _revoke(self, peer: Peer) -> Iterator[Kept]:
        command = commands.Revoke(peer.name, self._origin, tenant=peer.tenant)
        with suppress(RefusedError):  # It is a group that has members or devices in the backup.
            self._apply(life_cycle.revoke(self._state, command))
            yield Kept("peer", self._path(peer), "revoked", "revoked")
            return
        yield from self._suspend(peer, "revoked", locks=True)

    def _suspend(self, peer: Peer, cause: str, *, locks: bool) -> Iterator[Kept]:
        if peer.suspended and (peer.locked or not locks):
            return
        command = commands.SetSuspended(peer.name, peer.tenant, True, self._origin)
        self._apply(life_cycle.set_suspended(self._state, command))
        self._state.put(replace(self._state.peers[peer.number], locked=locks))
        yield Kept("peer", self._path(peer), "suspended", cause)

    def _suspend_tenants(self) -> Iterator[Kept]:
        # The default tenant has no row until its first change.
        for tenant in {DEFAULT_TENANT: DEFAULT_TENANT_ROW, **self._state.tenants}.values():
            exists = self._has_tenant(tenant.number)
            if not tenant.suspended and (not exists or self._newer.is_suspended(tenant.number)):
                command = commands.SuspendTenant(tenant.number, True, self._origin)
                self._apply(suspension.suspend_tenant(self._state, command))
                yield Kept("tenant", tenant.name, "suspended", "suspended" if exists else "deleted")

    def _keep_handoffs(self) -> None:
        """Keep the machines' NAT from the tenants whose Internet was handed off since."""
        for newer in self._newer.tenants.values():
            old = self._state.tenant(newer.number)
            if old is not None and newer.is_handed_off and self._has_tenant(newer.number):
                self._state.put(replace(old, is_handed_off=True))

    def _revoke_tokens(self) -> Iterator[Kept]:
        audited = {row.subject for row in self._later_entries() if row.action == "revoke token"}
        for token in list(self._state.tokens.values()):
            went_with_tenant = token.tenant is not None and not self._has_tenant(token.tenant)
            if went_with_tenant and token.name not in audited:
                continue
            if self._newer.token(token.id) is None:
                command = commands.RevokeToken(token.name, self._origin)
                self._apply(tokens.revoke_token(self._state, command))
                yield Kept("token", token.name, "revoked", "revoked")

    def _apply(self, applied: Applied) -> None:
        for row in sites.follow(self._state, applied, by_tenant=False).rows:
            self._state.put(row)

    def _path(self, peer: Peer) -> str:
        if peer.tenant == DEFAULT_TENANT:
            return peer.name
        return f"{self._state.tenant_label(peer.tenant)}/{peer.name}"
