"""Keeps the last counters of each responder, so that their sums do not fall when one restarts.

Prometheus takes any fall of a counter for a restart from 0. If only one of four responders had
restarted, it would count the other three's whole history as new. So a responder that has
neighbours continues from the counts of its predecessor, which the replica sends it. When the
replica restarts, it learns the counts again from the responders.
"""

from wgmap.daemon.metrics.histogram import Buckets
from wgmap_cluster.stream.counters import GAUGES, sum_histograms
from wgmap_cluster.stream.messages import EarlierCounts, ResponderNote
from wgmap_cluster.stream.shards import Shard


class ResponderCounts:
    """The last note of each responder, also of one that is disconnected."""

    def __init__(self) -> None:
        self._notes: dict[Shard, ResponderNote] = {}

    def record(self, shard: Shard, note: ResponderNote) -> None:
        """Store a responder's note, unless that has no tables yet, and so no earlier counts."""
        if note.counters.get("index") != 0:
            self._notes[shard] = note

    def earlier(self, shard: Shard) -> EarlierCounts:
        """Return the counts from which a shard's next responder continues."""
        note = self._notes.get(shard, ResponderNote({}))
        counters = {name: value for name, value in note.counters.items() if name not in GAUGES}
        return EarlierCounts(counters, note.histograms)

    def counters(self) -> list[dict[str, int]]:
        """Return the counters of each responder in order, or none until all have reported."""
        return [note.counters for note in self._complete_notes()]

    def histograms(self) -> dict[str, Buckets]:
        """Return the sums of the responders' histograms, or none until all have reported."""
        return sum_histograms(note.histograms for note in self._complete_notes())

    def _complete_notes(self) -> list[ResponderNote]:
        is_complete = all(shard.total == len(self._notes) for shard in self._notes)
        return [self._notes[shard] for shard in sorted(self._notes)] if is_complete else []
