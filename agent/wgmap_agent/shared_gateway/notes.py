"""Chooses the notes of a tenant's agent that the operator of a shared gateway gets to read.

An agent advises as if its owner could edit its file and its host. Here the supervisor makes both,
so such advice is replaced. The agent may be compromised, so its texts are cut and made printable.
They are only shown: they count for no health check, and reach neither the log nor the servers.
"""

from collections import Counter
from collections.abc import Iterable

from wgmap_agent.assignment import assignments
from wgmap_agent.core.control import holding
from wgmap_agent.core.problems import Note
from wgmap_agent.host import forwarding
from wgmap_agent.host.firewall import drops

MAX_NOTES = 12  # of each tenant
MAX_TEXT = 240  # characters
_FROM_OUTSIDE = "if they are a customer's, its underlay address must lie outside the overlay"
# By the agent's remedy, the one that holds at a shared gateway.
_REMEDIES = {
    drops.TOO_MANY_CONNECTIONS.fix: (
        f"{drops.FIND_BUSY_MACHINE}; a shared gateway cannot raise that quota"
    ),
    drops.NOT_SERVED.fix: (
        "packets just after a failover or a change of sites need nothing, nor do those for private"
        " addresses through the exit; otherwise see wgmap group show"
    ),
    drops.FOREIGN_SOURCE.fix: (
        "the ICMP errors of a private router, as in a traceroute, need nothing; for a site, see"
        " wgmap group show"
    ),
    drops.WRONG_SOURCE.fix: _FROM_OUTSIDE,
    drops.NO_TUNNEL.fix: _FROM_OUTSIDE,
    assignments.REFUSED_FIX: "change them with wgmap peer set or wgmap tenant set",
    assignments.SIGNED_FIX: assignments.SIGNED_FIX.replace(", or change this host's file", ""),
    holding.NO_ADDRESS_FIX: "give a working machine the floating address: check keepalived",
}


def choose(notes: Iterable[Note]) -> tuple[Note, ...]:
    """Return at most MAX_NOTES of an agent's notes, as printable text.

    Each remedy gets one note before any gets a second, so that many offline hosts do not hide a
    site that has used up its quota.
    """
    seen = Counter[str]()
    ranked = []
    for note in filter(_applies, notes):
        ranked.append((seen[note.fix], note))
        seen[note.fix] += 1
    ranked.sort(key=lambda pair: pair[0])
    return tuple(
        Note(printable(note.what, MAX_TEXT), printable(_REMEDIES.get(note.fix, note.fix), MAX_TEXT))
        for _, note in ranked[:MAX_NOTES]
    )


def printable(text: str, length: int) -> str:
    """Return the first ``length`` characters of a text, with "?" for all but printable ASCII.

    Runs of spaces shrink to one, or padding could wrap into a forged heading of another tenant.
    """
    shown = "".join(char if " " <= char <= "~" else "?" for char in text[:length])
    return " ".join(shown.split())


def _applies(note: Note) -> bool:
    # No shared gateway's exit has IPv6. A tenant's namespace has no other firewall either, so such
    # a sample is of a packet that was just under way.
    is_about_ipv6 = note.what.startswith(f"{forwarding.EXIT_LACKS} IPv6")
    is_about_firewall = drops.FIREWALL.why.partition("{")[0] in note.what
    return not (is_about_ipv6 or is_about_firewall)
