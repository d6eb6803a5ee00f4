"""Peers whose keys two hosts have: an agent says so, the audit trail and an event name them."""

import ipaddress

from wgmap_cluster.state.commands import Note
from wgmap_cluster.state.registration import standing
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import Cloned
from wgmap_cluster.stream.proposing import Proposer

ACTION = "cloned"
AGAIN_S = 600.0  # between two notes of one peer
SHOWN_S = 900.0  # clones that continue are found at each renewal, every 300 s: noted again by then
LOOKED_AT = 1000  # rows of the audit trail


def noted(state: State, within_s: float = SHOWN_S) -> dict[str, str]:
    """Return what was noted lately, by the replicated clock: name of a peer -> its two hosts."""
    last, since = state.cluster.last_audit, state.cluster.clock - within_s
    rows = (state.audit.get(number) for number in range(last - LOOKED_AT + 1, last + 1))
    recent = (row for row in rows if row and row.clock > since)
    return {row.subject: row.detail for row in recent if row.action == ACTION}


async def note(state: State, proposer: Proposer, cloned: Cloned) -> None:
    """Note what an agent reports, with the addresses of both hosts if they are known.

    Servers that hear of it in the same moment may each do so.
    """
    peer = state.peers.get(cloned.peer)  # none: this log is being read still
    if peer is not None and peer.name not in noted(state, AGAIN_S):
        stored = [at.address for one in standing(state, peer.number)[:1] for at in one.locators[:1]]
        hosts = (str(ipaddress.ip_address(at)) for at in (cloned.address, *stored) if at)
        detail = f"two hosts have its keys: {' and '.join(dict.fromkeys(hosts))}"
        await proposer.propose(Note(ACTION, peer.name, detail, proposer.origin()))
