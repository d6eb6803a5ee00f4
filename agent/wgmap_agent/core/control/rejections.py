"""Peers' records recently rejected for an invalid certificate or signature, for status output.

A rejection is a problem only if it has stopped a packet of this host. Otherwise it is a note, or
any unsigned peer could make this host unhealthy by contacting it.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.protocol.trust import RejectionReason
from wgmap_agent.core.problems import Note, Problem
from wgmap_agent.core.schedule import NEVER, BoundedDict

MAX_REJECTIONS = 64  # The least recent one is evicted.
SHOWN_S = 300.0


@dataclass(slots=True)
class _Rejection:
    reason: RejectionReason
    first_at: float
    last_at: float
    stopped_packet_at: float = -NEVER


class Rejections:
    """Each prefix's last record with an invalid certificate or signature, for status output.

    The peer name in such a record is unverified.
    """

    def __init__(self) -> None:
        self._by_prefix = BoundedDict[IPNetwork, _Rejection](MAX_REJECTIONS)

    def on_rejected(self, now: float, prefix: IPNetwork, reason: RejectionReason) -> None:
        """Remember a mapping record whose certificate or key signature was rejected."""
        rejection = self._by_prefix.get(prefix)
        if rejection is None or now > rejection.last_at + SHOWN_S:
            rejection = _Rejection(reason, now, now)
        rejection.reason = reason
        rejection.last_at = now
        self._by_prefix[prefix] = rejection

    def on_accepted(self, prefix: IPNetwork) -> None:
        """Forget the rejection of a prefix whose record now has a valid certificate."""
        self._by_prefix.pop(prefix, None)

    def on_packet_stopped(self, now: float, destination: IPAddress) -> None:
        """Record that a packet was dropped because its destination's certificate was rejected."""
        for prefix, rejection in self._recent(now):
            if destination in prefix:
                rejection.stopped_packet_at = now

    def problems(self, now: float) -> Iterator[Problem]:
        """Yield a status problem for each peer whose rejected certificate has cost us packets."""
        for prefix, rejection in self._recent(now):
            if now <= rejection.stopped_packet_at + SHOWN_S:
                peer = _label(prefix)
                what = f"{peer} is rejected, as {rejection.reason.explanation}"
                yield Problem(what, now - rejection.first_at, rejection.reason.remedy, peer)

    def notes(self, now: float) -> Iterator[Note]:
        """Yield a status note for each peer whose rejected certificate has cost us no packets."""
        for prefix, rejection in self._recent(now):
            if now > rejection.stopped_packet_at + SHOWN_S:
                what = f"{_label(prefix)} is rejected, as {rejection.reason.explanation}"
                yield Note(what, rejection.reason.remedy)

    def _recent(self, now: float) -> Iterator[tuple[IPNetwork, _Rejection]]:
        for prefix, rejection in self._by_prefix.items():
            if now <= rejection.last_at + SHOWN_S:
                yield prefix, rejection


def _label(prefix: IPNetwork) -> str:
    return str(prefix if prefix.num_addresses > 1 else prefix.network_address)
