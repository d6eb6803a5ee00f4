"""One responder with a million ordinary ``hosts``, under the load of a survivor of three servers.

Each host first sends a check, which gives the responder all subscriptions and records. Then come
messages at a fixed rate, each from another host, and none is repeated. Their mix is the published
one of the minutes after a server's death (``bench.messages``). The responder has its usual limits,
but no tunnels, and a fake replica whose tables do not change.
"""

import gc
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from bench import unit_costs
from bench.lookups import hosts
from bench.lookups.fleet import (
    FIRST_PORT,
    Fleet,
    Request,
    is_notification,
    network,
    start_responder,
)
from bench.lookups.hosts import Host
from bench.runner import Run
from bench.samples import LOST, Sample, quantile
from bench.sizing import MILLION
from bench.support.usage import Meter
from wgmap.clock import now
from wgmap.lisp.codec import NONCE
from wgmap.protocol.timing import ANSWER_TIMEOUT_S
from wgmap_chaos.lab.errors import LabError

RATE = 9_000  # messages a second, without the acknowledgements that the responder asks for
SECONDS = 60
TICK_S = 0.001  # The messages that are due within it are sent together.
WARM_UP_BATCH = 128
WARM_UP_TIMEOUT_S = 0.5
WARM_UP_ATTEMPTS = 60
MAX_OVERRUN = 0.02  # of the time; a slower sender has not offered the load
KINDS: dict[str, Callable[[Fleet, Host], Request]] = {
    "contact": Fleet.contact,
    "check": Fleet.check,
    "lookup": Fleet.lookup,
    "sign of life": Fleet.sign_of_life,
    "probe": Fleet.probe,
}


def measure(run: Run) -> Iterator[Sample]:
    """Yield the part of the messages without an answer, and the responder's load and memory."""
    size = run.size(MILLION, short=500)
    rate, seconds = run.size((RATE, SECONDS), short=(200, 1))
    case = f"{size:,} hosts"
    with network(run) as sockets, start_responder(run, sockets, size) as pid:
        gc.disable()  # A collection would stop all agents for seconds.
        try:
            fleet = Fleet(sockets, FIRST_PORT, size)
            meter = Meter({"responder": [pid]})
            yield Sample(case, "memory of the tables", meter.memory_mb("responder"), "MB")
            _subscribe(fleet)
            requests = _mix(fleet, rate * seconds)
            fleet.settle()
            meter = Meter({"responder": [pid]})
            waits_s, sending_s = _offer(fleet, requests, rate)
        finally:
            gc.enable()
        if not run.short and sending_s > (1 + MAX_OVERRUN) * seconds:
            raise LabError(f"the load took {sending_s:.0f} s to send; use an idle machine")
        unanswered = sum(wait_s > ANSWER_TIMEOUT_S for wait_s in waits_s)
        yield Sample(case, "offered", len(requests) / sending_s, "per second")
        yield Sample(case, "unanswered", 100 * unanswered / len(requests), "%")
        yield Sample(case, "median latency", 1e3 * quantile(waits_s, 0.5), "ms")
        yield Sample(case, "99th percentile", 1e3 * quantile(waits_s, 0.99), "ms")
        yield Sample(case, "load", 100 * meter.cpu_s("responder") / sending_s, "% of a core")
        yield Sample(case, "memory", meter.memory_mb("responder"), "MB")


def _subscribe(fleet: Fleet) -> None:
    """Send each host's first check. Raises LabError."""
    everybody = hosts.all_hosts(fleet.size)
    while batch := [fleet.first_check(host) for host in islice(everybody, WARM_UP_BATCH)]:
        for _ in range(WARM_UP_ATTEMPTS):  # The responder sheds what has waited for a busy CPU.
            with suppress(TimeoutError):
                fleet.exchange(batch, WARM_UP_BATCH, WARM_UP_TIMEOUT_S)
                break
        else:
            raise LabError("the responder does not answer checks")


def _mix(fleet: Fleet, count: int) -> list[Request]:
    counts = unit_costs.counts(unit_costs.NO_POLICY, unit_costs.MEAN_MINUTE)
    weights = [counts.get(kind, 0.0) for kind in KINDS]
    kinds = random.Random(1).choices(list(KINDS.values()), weights, k=count)
    senders = hosts.shuffled(fleet.size)
    return [create(fleet, next(senders)) for create in kinds]


def _offer(fleet: Fleet, requests: Sequence[Request], rate: float) -> tuple[list[float], float]:
    """Send requests at a rate. Return the wait for each, and the time that sending took.

    A contact waits for its reply and for its destination's notification.
    """
    waits_s = [LOST] * len(requests)
    missing = [1 + bool(request.notified) for request in requests]
    positions = {}  # of requests, by the recipient of an answer, or of a notification and its nonce
    for position, request in enumerate(requests):
        positions[request.sender] = position
        if request.notified:
            positions[request.notified + request.data[NONCE]] = position
    sent_at: list[float] = []

    def receive_until(deadline: float) -> None:
        while received := fleet.receive(max(0.0, deadline - now())):
            recipient, data = received
            key = recipient
            if is_notification(data):
                fleet.acknowledge(recipient, data)
                key += data[NONCE]
            if data and (position := positions.pop(key, None)) is not None:
                missing[position] -= 1
                if not missing[position]:
                    waits_s[position] = now() - sent_at[position]

    started_at = now()
    while len(sent_at) < len(requests):
        due = int((now() - started_at) * rate) + 1
        for request in requests[len(sent_at) : due]:
            sent_at.append(now())
            fleet.send(request.sender, request.data)
        receive_until(now() + TICK_S)
    receive_until(now() + ANSWER_TIMEOUT_S)
    return waits_s, sent_at[-1] - started_at
