"""Probes of the first packet between two agents that have no tunnel yet."""

import re
from collections.abc import Iterable
from typing import NamedTuple

from wgmap.clock import now
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.lab import forget
from wgmap_chaos.lab.ping import REPLY, first_reply_ms, ping

TIMEOUT_S = 12.0
INTERVAL_MS = 100.0
COLD_PING_TIMEOUT_S = 3.0
# A packet counts as lost once this many later ones were answered. After a slow setup, an agent
# waits over a second for an acknowledgement before it repeats a packet through the tunnel.
LOSS_THRESHOLD = 30
# Inside the overlay but not assigned, so that no agent has them in its cache. IPv4, then IPv6.
UNKNOWN_EIDS = ("10.66.250.1", "fd66::fa")
_UNREACHABLE = re.compile(r"(Host|Address) [Uu]nreachable")


class FirstReply(NamedTuple):
    """The time until the first ping reply, and how many earlier pings were lost or overtaken."""

    after_ms: float  # from the first packet to the first reply
    lost: int = 0  # earlier packets that were never answered
    overtaken: int = 0  # earlier packets that were answered later


def probe(source: AgentEntry, target: AgentEntry) -> FirstReply | None:
    """Ping an agent every INTERVAL_MS; return the first reply's timing, None after TIMEOUT_S."""
    count = int(TIMEOUT_S * 1e3 / INTERVAL_MS)
    options = ("-i", str(INTERVAL_MS / 1e3), "-c", str(count), "-W", "1")
    with ping(source.netns, str(target.eids[0]), *options) as lines:
        return parse_replies(lines)


def parse_replies(lines: Iterable[str]) -> FirstReply | None:
    """Return the first reply's delay and the losses before it, from ping's output; None if none.

    Stops reading as soon as each earlier ping is answered or counts as lost.
    """
    first: int | None = None
    after_ms = 0.0
    missing: set[int] = set()
    for line in lines:
        if not (reply := REPLY.search(line)):
            continue
        sequence = int(reply["sequence"])
        if first is None:
            first = sequence
            after_ms = (sequence - 1) * INTERVAL_MS + float(reply["ms"])
            missing = set(range(1, sequence))
        missing.discard(sequence)
        # Count from the time of the first reply, because held packets are answered in one burst.
        if not missing or sequence > after_ms // INTERVAL_MS + LOSS_THRESHOLD:
            break
    if first is None:
        return None
    return FirstReply(after_ms, len(missing), first - 1 - len(missing))


def cold_pings_ms(source: AgentEntry, target: AgentEntry, count: int) -> list[float | None]:
    """Send single pings, each without a tunnel, alternating between IPv4 and IPv6.

    Returns each round trip in ms, or None for a lost packet.
    """
    round_trips = []
    for number in range(count):
        forget(source, target)
        eid = target.eids[number % 2]
        round_trips.append(first_reply_ms(source.netns, str(eid), COLD_PING_TIMEOUT_S))
    return round_trips


def unreachable_after_s(source: AgentEntry, eid: str, timeout_s: float) -> float | None:
    """Ping an address once; return the seconds until an ICMP error came, None if none did."""
    started = now()
    with ping(source.netns, eid, "-c", "1", "-W", str(timeout_s)) as lines:
        if any(_UNREACHABLE.search(line) for line in lines):
            return now() - started
    return None
