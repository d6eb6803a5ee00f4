"""The format version that a cluster writes, and the confirmation of an upgrade that raises it.

Each command, entry, snapshot and backup names the first version that reads it (``commands``). A
cluster writes nothing newer than its own version, which an upgrade leaves as it is. So a server can
return to the previous release until the operator confirms the upgrade. That sets a field of the
cluster's row which only the newer release reads, so from then on every snapshot and backup has the
new version too. A new cluster begins with the newest version (ADR 50).
"""

from msgspec.structs import replace

from wgmap_cluster.state import commands
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import Applied, Reason, RefusedError
from wgmap_cluster.state.state import State
from wgmap_cluster.state.transaction import Transaction

BASELINE = 2  # Every release that can run beside this one reads it, so it needs no confirmation.


def version(state: State) -> int:
    """Return the newest format version that the cluster may write, and its servers must read."""
    return max(BASELINE, state.cluster.format_version)


def require(state: State, needed: int) -> None:
    """Raise RefusedError if a change needs a format version that the cluster may not write yet."""
    if needed > version(state):
        advice = "the cluster's operator must run wgmap confirm-upgrade"
        raise RefusedError(Reason.UNCONFIRMED, f"this needs format {needed}; {advice}")


def check_command(state: State, command: commands.Command) -> None:
    """Raise RefusedError if a command is newer than the cluster's format, and needs that one.

    Commands are not stored, so one that writes only older rows does not end the way back.
    """
    if not isinstance(command, commands.ConfirmUpgrade | commands.RenewCertificates):
        require(state, commands.version_of(command))


def check_joining_server(state: State, reads: int) -> None:
    """Raise RefusedError if a server that reads up to this format version could not catch up."""
    if reads < version(state):
        detail = f"the cluster writes format {version(state)}, and this machine reads up to {reads}"
        raise RefusedError(Reason.NEEDS_UPGRADE, f"{detail}; upgrade wgmap on this machine")


def confirm_upgrade(state: State, command: commands.ConfirmUpgrade) -> Applied:
    """Raise the cluster's format version. The decider checks that every server reads it."""
    if command.version <= version(state):
        return Applied(subjects=0)
    cluster = replace(state.cluster, format_version=command.version)
    entry = "confirm upgrade", f"format {command.version}", f"before: format {version(state)}"
    return Applied(tuple(record(state, command.origin, entry, cluster=cluster)))


def mark_baseline(transaction: Transaction) -> None:
    """Add the row, unless it exists, that marks a state of an older format as one of BASELINE.

    Without the mark, a server that reads only the older format would accept the state's snapshots.
    """
    if not transaction.state.cluster.is_extended:
        transaction.put(replace(transaction.state.cluster, is_extended=True))
