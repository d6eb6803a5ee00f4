"""The sent and received packets of a test flow, which show when its path was open or blocked."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from math import inf

from wgmap_chaos.history.records import Flow

# So many packets in a row show that a path works, or that a port is closed. The underlay's faults
# lose up to 6 % on two hops, which imitates a closed port less than once in a million times.
STREAK = 5


@dataclass(slots=True)
class PacketLog:
    """A flow with its packets, each of which is known by the time at which it was sent."""

    flow: Flow
    sent: list[float] = field(default_factory=list)  # ascending
    arrived: dict[float, float] = field(default_factory=dict)  # packet -> arrival of it or its echo

    def between(self, since: float, until: float = inf) -> Sequence[float]:
        """Return the packets that were sent in a period."""
        return self.sent[bisect_right(self.sent, since) : bisect_left(self.sent, until)]

    def passed(self, since: float, until: float = inf) -> list[float]:
        """Return the packets that were both sent and received within a period."""
        return [sent for sent in self.between(since, until) if self.arrived.get(sent, inf) < until]

    def last_passed(self, until: float = inf) -> float:
        """Return the send time of the newest packet that had arrived by a given time."""
        earlier = reversed(self.between(-inf, until))
        return next((sent for sent in earlier if self.arrived.get(sent, inf) < until), -inf)

    def bursts(self, since: float = -inf, until: float = inf) -> Iterator[list[float]]:
        """Yield the runs of consecutive packets of a period that have not arrived."""
        for has_arrived, packets in groupby(self.between(since, until), self.arrived.__contains__):
            if not has_arrived:
                yield list(packets)

    def working_since(self, since: float, until: float = inf) -> float | None:
        """Return when the flow began to work in a period, or None if it did not.

        That is the arrival of the first of ``STREAK`` consecutive packets that all got through.
        """
        for streak in _streaks(self.between(since, until)):
            if all(self.arrived.get(sent, inf) < until for sent in streak):
                return self.arrived[streak[0]]
        return None

    def closed_since(self, witness: "PacketLog", since: float, until: float = inf) -> float | None:
        """Return the send time of a period's first packet that a filter surely dropped, or None.

        Loss alone may mean a broken path or a slow machine. So ``STREAK`` consecutive packets must
        be missing, while ``witness``, an allowed flow on the same path, loses nothing.
        """
        for streak in _streaks(self.between(since, until)):
            is_missing = all(self.arrived.get(sent, inf) >= until for sent in streak)
            if is_missing and witness.works_around(streak[0], streak[-1], until):
                return streak[0]
        return None

    def works_around(self, first: float, last: float, until: float) -> bool:
        """Return whether all packets from just before to just after a period arrived by a time."""
        before = bisect_left(self.sent, first) - 1
        after = bisect_right(self.sent, last)
        if before < 0 or after == len(self.sent):
            return False
        return all(self.arrived.get(sent, inf) < until for sent in self.sent[before : after + 1])


def _streaks(packets: Sequence[float]) -> Iterator[Sequence[float]]:
    return (packets[start : start + STREAK] for start in range(len(packets) - STREAK + 1))
