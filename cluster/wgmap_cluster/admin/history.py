"""The last hour of a server, for the web UI: rates and latencies, every few seconds.

Made from what is counted anyway, as the differences between two samples of the counters.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from datetime import UTC, datetime
from typing import NoReturn

from typing_extensions import TypedDict

from wgmap.clock import now
from wgmap.metrics.histogram import quantile, total
from wgmap_cluster.admin.metrics import FSYNC, LOOKUP, PEER_NOTIFICATION
from wgmap_cluster.admin.requests import Number
from wgmap_cluster.stream.messages import CountersView

EVERY_S = 5.0
MAX_SAMPLES = 720


class Sample(TypedDict):
    """Some seconds of a server; latencies are upper bounds, null where nothing was timed."""

    number: int  # rises, also over restarts of the process, until the host boots again
    time: str
    lookups_per_s: float
    lookup_p50_s: float | None
    lookup_p99_s: float | None
    peer_notifications_per_s: float  # acknowledged by the destination of a lookup
    peer_notifications_timed_out_per_s: float  # given up: it never did
    peer_notification_p50_s: float | None  # from the answer to that acknowledgement
    peer_notification_p99_s: float | None
    registrations_per_s: float
    fsync_p99_s: float | None
    shed_per_s: float


class History:
    """Keeps samples until the process ends."""

    def __init__(self, counters: Callable[[], CountersView]) -> None:
        """``counters``: what the server counted so far."""
        self._counters = counters
        self._samples: deque[Sample] = deque(maxlen=MAX_SAMPLES)
        self._before = Counter[str]()
        self._at = now()

    def samples(self, after: Number | None = None) -> list[Sample]:
        """Show rates and latencies of this server's last hour, or what came behind a sample.

        All of it where that number is ahead: the host has booted since it was given.
        """
        newest = self._samples[-1]["number"] if self._samples else 0
        if after is None or after > newest:
            return list(self._samples)
        return [one for one in self._samples if one["number"] > after]

    async def run(self) -> NoReturn:
        """Take samples until cancelled."""
        self._before, self._at = self._flat(), now()
        while True:
            await asyncio.sleep(EVERY_S)
            self.take()

    def take(self) -> None:
        """Take a sample of the time since the last one."""
        after, at = self._flat(), now()
        before, duration_s = self._before, max(at - self._at, 0.001)
        self._before, self._at = after, at
        new = {name: n - before[name] for name, n in after.items()}
        # A process that was restarted counts from 0.
        new = {name: n if n >= 0 else after[name] for name, n in new.items()}

        def rate(count: int) -> float:
            return round(count / duration_s, 2)

        self._samples.append(
            {
                "number": round(at * 1000),
                "time": datetime.now(UTC).isoformat(timespec="seconds"),
                "lookups_per_s": rate(new.get("lookup.received", 0)),
                "lookup_p50_s": quantile(LOOKUP, new, 0.5),
                "lookup_p99_s": quantile(LOOKUP, new, 0.99),
                "peer_notifications_per_s": rate(total(PEER_NOTIFICATION, new)),
                "peer_notifications_timed_out_per_s": rate(
                    new.get("peer_notification.timed_out", 0)
                ),
                "peer_notification_p50_s": quantile(PEER_NOTIFICATION, new, 0.5),
                "peer_notification_p99_s": quantile(PEER_NOTIFICATION, new, 0.99),
                "registrations_per_s": rate(new.get("registration.received", 0)),
                "fsync_p99_s": quantile(FSYNC, new, 0.99),
                "shed_per_s": rate(sum(n for name, n in new.items() if name.startswith("shed."))),
            }
        )

    def _flat(self) -> Counter[str]:
        view, counted = self._counters(), Counter[str]()
        for each in (view["replica"], view["log"], *view["responders"]):
            counted.update(each)
        return counted
