"""Stores which hosts and devices are online or offline, as ``replica.presence`` detects it."""

from wgmap_cluster.state import commands
from wgmap_cluster.state.commands import Applied
from wgmap_cluster.state.rows import Presence
from wgmap_cluster.state.state import State


def set_presence(state: State, command: commands.SetPresence) -> Applied:
    """Record that peers have come online or gone offline. A repetition has no effect."""
    rows = {row.peer: row for row in command.rows if _is_change(state, row)}
    return Applied(tuple(rows.values()), len(rows))


def _is_change(state: State, row: Presence) -> bool:
    peer = state.peers.get(row.peer)
    if peer is None or peer.revoked or peer.spec.as_group is not None:
        return False
    return row.online != bool(state.is_online(row.peer))
