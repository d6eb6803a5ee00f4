"""Renews a signed tenant's certificates, and refuses the changes which its hosts would reject.

A tenant is *signed* while one of its peers or open invitations has a certificate. Servers do not
verify certificates, so these checks only prevent mistakes, and no host relies on them.
``check_rows`` checks the rows that any command would change, whatever the command's type.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from wgmap.identifiers import PackedPrefix, PeerNumber, TenantId
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import Applied, Origin, Reason, RefusedError, RenewCertificates
from wgmap_cluster.state.prefixes import is_covered, text
from wgmap_cluster.state.rows import Invitation, Peer, Role, Row, Tenant
from wgmap_cluster.state.state import State

WITH_KEY = "with its signing directory in $WGMAP_TRUST (docs/reference/signing.md)"
_ADDING_COMMANDS = {"host": "invite", "group": "group add", "device": "device add"}


def renew_certificates(state: State, command: RenewCertificates) -> Applied:
    """Replace the certificates of the listed signed peers that are still at their revisions."""
    rows: dict[PeerNumber, Peer] = {}
    for renewed in command.peers:
        peer = state.peers.get(renewed.number)
        if peer is None or peer.revoked or not (peer.spec.certificate and renewed.certificate):
            continue
        if (peer.tenant, peer.revision) == (command.tenant, renewed.revision):
            spec = replace(peer.spec, certificate=renewed.certificate)
            rows[peer.number] = replace(peer, spec=spec, revision=peer.revision + 1)
    if not rows:
        return Applied(subjects=0)
    label = state.tenant_label(command.tenant)
    entry = "renew certificates", label, f"{len(rows)} peers", command.tenant
    return Applied((*rows.values(), *record(state, command.origin, entry)), len(rows))


def check_rows(state: State, rows: Iterable[Row], origin: Origin) -> None:
    """Raise RefusedError if the hosts of a signed tenant would reject a changed row.

    It also refuses the first certificate of a tenant that is in use, unless an admin adds it.
    """
    for row in rows:
        match row:
            case Peer(revoked=False) if _needs_check(state, row):
                _check_changeover(state, row.tenant, origin)
                _check_peer(state, row)
            case Invitation(for_server=False) if row.id not in state.invitations:
                if _needs_check(state, row):
                    _check_changeover(state, row.tenant, origin)
                    _check_invitation(state, row)
            case Tenant() if state.invitation_index.open_signed[row.number]:
                _check_settings(state, row)
            case _:
                pass


def _needs_check(state: State, row: Peer | Invitation) -> bool:
    return bool(row.spec.certificate) or state.is_signed(row.tenant)


def _check_changeover(state: State, tenant: TenantId, origin: Origin) -> None:
    """Let only admins turn a tenant in use into a signed one: it stops unsigned enrolment."""
    is_in_use = state.peer_counts[tenant] or state.invitation_index.open_keys[tenant]
    if state.is_signed(tenant) or not is_in_use:
        return
    if origin.role is not Role.ADMIN:
        detail = f"{state.tenant_label(tenant)} has unsigned peers or invitations"
        raise RefusedError(Reason.CHANGEOVER, f"{detail}; its first certificate needs that role")


def _check_peer(state: State, new: Peer) -> None:
    old = state.peers.get(new.number)
    if old is not None:
        _check_change(state, old, new)
    elif not new.spec.certificate:
        advice = f"use wgmap {_ADDING_COMMANDS[new.spec.kind]} {WITH_KEY}"
        raise RefusedError(Reason.SIGNED, f"{new.name} has no certificate; {advice}")
    if new.spec.certificate and not new.spec.is_device:
        certified = old.spec.prefixes if old and old.spec.certificate else ()
        added = (prefix for prefix in new.spec.prefixes if prefix not in certified)
        _check_not_nested(state, new.tenant, added, new.number)


def _check_change(state: State, old: Peer, new: Peer) -> None:
    if new.tenant != old.tenant:
        advice = f"delete {old.name}, and invite its host to the other tenant"
        raise RefusedError(Reason.SIGNED, f"no peer can move into it or out of it; {advice}")
    before = _certified_values(old)
    changed = [word for word, value in _certified_values(new).items() if value != before[word]]
    if not changed:
        return
    if new.spec.certificate in {b"", old.spec.certificate}:
        detail = f"{old.name} needs a new certificate for its new {' and '.join(changed)}"
        raise RefusedError(Reason.SIGNED, f"{detail}; use the command wgmap {WITH_KEY}")
    for key in state.invitation_index.open_for(old.tenant, old.name, old.number):
        if key != new.invitation and state.invitations[key].spec.certificate:
            detail = f"the invitation {key} certifies the present {changed[0]} of {old.name}"
            raise RefusedError(Reason.SIGNED, f"{detail}; let its host join first, or withdraw it")


def _certified_values(peer: Peer) -> dict[str, object]:
    spec = peer.spec
    key = peer.control_key or spec.stock_key  # A host derives its certified key from this.
    return {"name": peer.name, "prefixes": spec.prefixes, "group": spec.group, "key": key}


def _check_invitation(state: State, row: Invitation) -> None:
    if row.uses > 1 or "{" in row.name:
        detail = "each host needs its own invitation and name, without --uses, {host} or {n}"
        raise RefusedError(Reason.SIGNED, f"{detail}; use wgmap invite NAME {WITH_KEY}")
    if not row.spec.certificate:
        detail = f"an invitation needs a certificate; use wgmap invite {WITH_KEY}"
        raise RefusedError(Reason.SIGNED, detail)
    prefixes = state.peers[row.replaces].spec.prefixes if row.replaces else row.spec.prefixes
    if not prefixes:
        detail = "the servers cannot choose addresses; give the prefixes of the certificate"
        raise RefusedError(Reason.SIGNED, detail)
    _check_not_nested(state, row.tenant, prefixes, row.replaces)


def _check_not_nested(
    state: State, tenant: TenantId, prefixes: Iterable[PackedPrefix], number: PeerNumber
) -> None:
    """Refuse nested prefixes, because the wider one's certificate would cover the narrower one."""
    managed = [peer.number for peer in state.managed_peers(tenant)]
    own = managed if number in managed else [number]  # A shared gateway's members are in its pool.
    for prefix in prefixes:
        for owner in state.overlapping_owners((tenant, prefix)):
            if owner not in own:
                detail = f"{text(prefix)} overlaps a prefix of {state.peers[owner].name}"
                advice = "one peer could pose as the other, so choose prefixes that are not nested"
                raise RefusedError(Reason.SIGNED, f"{detail}; {advice}")


def _check_settings(state: State, new: Tenant) -> None:
    """Refuse settings that an invited host would reject after it has used up its invitation."""
    old = state.tenant(new.number) or new
    overlay = new.overlay or state.cluster.overlay
    is_smaller = not all(is_covered(prefix, overlay) for prefix in state.overlay(new.number))
    if is_smaller or new.domain != old.domain:
        detail = "open invitations certify its present overlay and domain"
        advice = "let their hosts join first, or withdraw them (wgmap invitation list)"
        raise RefusedError(Reason.SIGNED, f"{detail}; {advice}")
