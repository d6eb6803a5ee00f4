"""The handler (*rule*) for each command, and the checks that all commands share.

A handler runs once, before its rows enter the log, and never on replay. So a release may change it.
"""

from collections.abc import Callable, Mapping

from wgmap_cluster.state import (
    audit,
    billing,
    cluster,
    cluster_keys,
    commands,
    erasure,
    event_expiry,
    formats,
    gateways,
    holding,
    invitations,
    life_cycle,
    peers,
    placements,
    policies,
    presence,
    quota,
    registration,
    restore,
    servers,
    signed_tenants,
    sites,
    suspension,
    tenants,
    tokens,
    unlocks,
    usage,
)
from wgmap_cluster.state.commands import Applied, Reason, RefusedError
from wgmap_cluster.state.state import State

# The commands that are allowed while a backup is being restored.
DURING_RESTORE = (
    commands.RestoreBegin,
    commands.RestoreRows,
    commands.RestoreEnd,
    commands.Expire,
    commands.RetireServer,
    commands.SetEndpoints,
    commands.SetObserved,
    commands.RemoveServer,
)
# The commands that may change the peers of a shared gateway. No tenant can give them.
MANAGING = (commands.SetTenant, commands.DeleteTenant, commands.LeaveGateway, commands.RestoreRows)
RULES: Mapping[type, Callable[..., Applied]] = {
    commands.Bootstrap: cluster.bootstrap,
    commands.ConfirmUpgrade: formats.confirm_upgrade,
    commands.JoinServer: servers.join_server,
    commands.RetireServer: servers.retire_server,
    commands.SetEndpoints: servers.set_endpoints,
    commands.SetObserved: servers.set_observed,
    commands.RemoveServer: servers.remove_server,
    commands.RotateKey: cluster_keys.rotate,
    commands.SetTenant: tenants.set_tenant,
    commands.SuspendTenant: suspension.suspend_tenant,
    commands.DeleteTenant: tenants.delete_tenant,
    commands.EraseTenant: erasure.erase_tenant,
    commands.AddGateway: gateways.add_gateway,
    commands.SetGateway: gateways.set_gateway,
    commands.DeleteGateway: gateways.delete_gateway,
    commands.ReportSeat: gateways.report_seat,
    commands.PlaceTenant: gateways.place_tenant,
    commands.LeaveGateway: gateways.leave_gateway,
    commands.SetHandoff: gateways.set_handoff,
    commands.CreateToken: tokens.create_token,
    commands.RevokeToken: tokens.revoke_token,
    commands.ResumeTokens: tokens.resume_tokens,
    commands.PutPolicyPiece: policies.put_chunk,
    commands.SetPolicy: policies.set_policy,
    commands.Enrol: peers.enrol,
    commands.SetPeer: peers.set_peer,
    commands.RenewCertificates: signed_tenants.renew_certificates,
    commands.RecordReports: peers.record_reports,
    commands.Revoke: life_cycle.revoke,
    commands.SetSuspended: life_cycle.set_suspended,
    commands.SuspendAtEnd: life_cycle.suspend_at_end,
    commands.SetUnlock: unlocks.set_unlock,
    commands.SetOwnKey: unlocks.set_own_key,
    commands.DeletePeer: life_cycle.delete_peer,
    commands.Register: registration.register,
    commands.Hold: holding.hold,
    commands.Renew: registration.renew,
    commands.Expire: registration.expire,
    commands.DropEvents: event_expiry.drop_events,
    commands.SetPresence: presence.set_presence,
    commands.RecordUsage: usage.record_usage,
    commands.CloseMonth: billing.close_month,
    commands.RestoreBegin: restore.begin,
    commands.RestoreRows: restore.rows,
    commands.RestoreEnd: restore.end,
    commands.Note: audit.note,
    commands.Invite: invitations.invite,
    commands.Join: invitations.join,
    commands.Withdraw: invitations.withdraw,
    commands.KeepInvitations: invitations.keep,
}


def decide(state: State, command: commands.Command) -> Applied:
    """Return the rows that a command changes, without changing the state; raises RefusedError."""
    if not state.cluster.id and not isinstance(command, commands.Bootstrap):
        raise RefusedError(Reason.NOT_FOUNDED)
    if state.cluster.restoring and not isinstance(command, DURING_RESTORE):
        raise RefusedError(Reason.RESTORING)
    origin: commands.Origin | None = getattr(command, "origin", None)
    if origin is not None and origin.token is not None and state.token(origin.token) is None:
        raise RefusedError(Reason.TOKEN_REVOKED)
    if origin is not None and origin.person and tokens.has_lost_tenant(state, origin.person):
        raise RefusedError(Reason.TOKEN_REVOKED, "its tenant was deleted")
    formats.check_command(state, command)
    tenant = suspension.acting_tenant(state, command)
    if tenant is not None:
        suspension.check_tenant(state, tenant)
    applied = RULES[type(command)](state, command)
    if tenant is not None:
        suspension.check_rows(state, applied.rows)
    if state.gateways and not isinstance(command, MANAGING):
        placements.check_rows(state, applied.rows, by_tenant=tenant is not None)
    if origin is not None:  # The other commands come from agents, servers or a backup.
        signed_tenants.check_rows(state, applied.rows, origin)
        applied = billing.keep_peaks(state, applied)
    if not state.cluster.restoring:  # A backup may have a tenant whose limit was lowered.
        # Sites follow after the checks above, which would refuse this change of a group.
        applied = sites.follow(state, applied, by_tenant=tenant is not None)
        quota.check(state, applied.rows)
    return applied
