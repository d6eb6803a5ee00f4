"""The published counts and prices of messages, and the responder's time that follows from them.

The *counts* are one average agent's, from the benchmark ``messages``. A *price* is a responder's
CPU time for one message when it is busy, from the case ``batches`` of ``lookups``.
"""

from collections.abc import Mapping
from functools import cache
from statistics import median
from typing import NamedTuple

from bench.samples import NotPublishedError, Series, group, read_published

CURRENT = "this release"  # ends a case of ``batches``
PREVIOUS = "previous release"  # likewise, and a case of ``messages``
NO_POLICY = "no policy"  # the other cases of ``messages``
POLICY = "policy"
HOUR = "an hour"  # its periods
MEAN_MINUTE = "mean minute after a death"
BUSIEST_MINUTE = "busiest minute after a death"
RETURN_MINUTE = "busiest minute after the return"
KERNEL_PACKETS = ("keepalive", "sent keepalive", "quiet probe")  # kinds that no responder sees
NOT_MESSAGES = ("all", "handshake", "sent bytes", *KERNEL_PACKETS)
CONTACT_DATAGRAMS = 3  # without an acknowledgement


class Price(NamedTuple):
    """A responder's CPU time for one message, and the datagrams that this includes."""

    us: float
    datagrams: float


@cache
def published(benchmark: str) -> Series:
    """Return the published values of a benchmark. Raises OSError."""
    return group(read_published(benchmark))


def figure(benchmark: str, case: str, metric: str) -> float:
    """Return the median of a published metric. Raises NotPublishedError."""
    if values := published(benchmark).get((case, metric)):
        return median(values)
    raise NotPublishedError(benchmark)


def counts(case: str, period: str) -> dict[str, float]:
    """Return one agent's load in a period, by kind."""
    name = f"{case}/{period}"
    kinds = (kind for each, kind in published("messages") if each == name)
    return {kind: figure("messages", name, kind) for kind in kinds}


@cache
def prices() -> Mapping[str, Price]:
    """Return this release's prices by kind of message. Raises NotPublishedError."""
    kinds = ("contact", "check", "first check", "lookup", "sign of life", "probe", "poll")
    cases = {kind: f"batches/{kind}/{CURRENT}" for kind in kinds}
    return {
        kind: Price(figure("lookups", case, "processor time"), figure("lookups", case, "datagrams"))
        for kind, case in cases.items()
    }


def messages_in(load: Mapping[str, float]) -> dict[str, float]:
    """Return the part of a load that reaches a responder."""
    return {kind: count for kind, count in load.items() if kind not in NOT_MESSAGES}


def work_us(load: Mapping[str, float], by_kind: Mapping[str, Price]) -> float:
    """Return a busy responder's CPU time for a load. A kind without a price costs as a lookup."""
    messages = messages_in(load)
    # The price of a contact includes the acknowledgements that it asks for.
    paid = messages.get("contact", 0.0) * (by_kind["contact"].datagrams - CONTACT_DATAGRAMS)
    messages["acknowledgement"] = max(0.0, messages.get("acknowledgement", 0.0) - paid)
    return sum(count * by_kind.get(kind, by_kind["lookup"]).us for kind, count in messages.items())


def cores_in_use(work_cores: float, messages_per_s: float) -> float:
    """Return the CPU load of one responder, given its work at the prices of a busy one.

    A message that finds the responder idle also pays for waking it, as in the case ``contacts`` of
    ``lookups``. That happens to a part ``1 - load`` of them, so it does not lower the capacity.
    """
    singly_us = figure("lookups", "contacts/1,000 peers", "processor time")  # Its caches are warm.
    waking_cores = messages_per_s * max(0.0, singly_us - prices()["contact"].us) / 1e6
    return max(work_cores, (work_cores + waking_cores) / (1 + waking_cores))
