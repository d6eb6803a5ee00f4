"""Keeps a delayed Map-Reply from restoring rights that a newer message has removed (ADR 41).

Grants have no version, and a closed tunnel forgets its Map-Versions. So replies are ordered by this
host's clock. A reply is *overtaken* if an update about its peer has arrived since the request was
sent, and it gives that peer a right which the peer does not hold now. The agent discards it, and
repeats the lookup.

A reply that adds no right is never overtaken, so no peer can keep a right by causing updates.
"""

from typing import TypeAlias

from wgmap.addresses import IPNetwork
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.data.access import gives_more
from wgmap_agent.core.schedule import NEVER
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Mapping

Subject: TypeAlias = int | PublicKey | IPNetwork  # a peer's ID or data key, or a prefix


class ReplyOrder:
    """The time of the last update about each peer, by which stale Map-Replies are detected."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._news_at: dict[Subject, float] = {}  # the oldest first
        self._news_of_all_at = -NEVER

    def on_news(self, now: float, subject: Subject) -> None:
        """Record that a peer or prefix has lost a right, or that a quorum has stated its rights."""
        self._news_at.pop(subject, None)
        self._news_at[subject] = now
        if len(self._news_at) > self._settings.max_tunnels:
            # An evicted time counts for all peers, so a flood of updates erases no withdrawal.
            evicted_at = self._news_at.pop(next(iter(self._news_at)))
            self._news_of_all_at = max(self._news_of_all_at, evicted_at)

    def on_news_of_all(self, now: float) -> None:
        """Record that any peer may have lost a right, also one that has no tunnel."""
        self._news_of_all_at = now

    def is_overtaken(
        self, now: float, asked_at: float, mapping: Mapping, held: Mapping | None
    ) -> bool:
        """Return whether a delayed Map-Reply would restore rights that a newer update has removed.

        ``held`` is the mapping that the peer's tunnel has now.
        """
        current_at = asked_at
        if now - asked_at > self._settings.staleness_s:
            # Its server may have lagged too, and on this slow link a correction would take seconds.
            current_at -= self._settings.staleness_s
        news_at = self._news_of_all_at
        for subject in (mapping.peer_id, mapping.key, *mapping.prefixes):
            news_at = max(news_at, self._news_at.get(subject, -NEVER))
        return news_at > current_at and (held is None or gives_more(mapping, held))
