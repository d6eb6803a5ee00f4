"""Tunnel setups (contacts) that begin with the DNS query for a peer, before any packet (ADR 30).

The query carries the contact's nonce, and the server treats it as a lookup too. That lookup has no
timer and no retry: without its Map-Reply, the first packet causes an ordinary one.
"""

from typing import NamedTuple

from wgmap.lisp.messages import MapReply
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.lookups import Lookups, is_authoritative
from wgmap_agent.core.nonces import Nonces, Purpose
from wgmap_agent.core.schedule import BoundedDict

MAX_AWAITED = 1024  # Map-Replies. An unknown name gets none, so the oldest entry is evicted.
SAME_CONTACT_S = 1.0  # Programs ask for both IP versions at once, which begins only one contact.


class _Awaited(NamedTuple):
    name: str
    asked_at: float


class NameContacts:
    """Issues the nonces for DNS queries that double as lookups, and matches their Map-Replies."""

    def __init__(self, context: Context, lookups: Lookups, nonces: Nonces) -> None:
        self._context = context
        self._lookups = lookups
        self._nonces = nonces
        self._by_name = BoundedDict[str, _Awaited](MAX_AWAITED)
        self._by_nonce = BoundedDict[int, _Awaited](MAX_AWAITED)

    def begin(self, now: float, name: str) -> int | None:
        """Return a nonce that makes a DNS query for a peer also start the tunnel setup.

        Returns None if such a query is already pending, or if a rate limit is hit.
        """
        former = self._by_name.get(name)
        if former and now < former.asked_at + SAME_CONTACT_S:
            return None
        if not self._lookups.admit_optional(now):
            return None
        self._context.counters["lookup_by_name"] += 1
        nonce = self._nonces.issue(now, Purpose.CONTACT)
        awaited = _Awaited(name, now)
        self._by_name[name] = awaited
        self._by_nonce[nonce] = awaited
        return nonce

    def accept(self, now: float, reply: MapReply) -> float | None:
        """Match a Map-Reply to its DNS query; return the query's time if it is authoritative."""
        awaited = self._by_nonce.pop(reply.nonce, None)
        if awaited is None:
            return None
        self._by_name.pop(awaited.name, None)
        return awaited.asked_at if is_authoritative(reply, now - awaited.asked_at) else None
