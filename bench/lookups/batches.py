"""A responder's CPU time for each kind of message, beside that of the previous release.

The two take turns, each with its usual limits and ordinary ``hosts`` in many small tenants.
Messages come in batches, so a responder seldom wakes up for a single one. These prices therefore
decide how much a server can do, and ``bench.sizing`` uses them. A contact includes its
acknowledgement, if the responder asks for one.

The *work* of the busiest minute after a server's death is each release's published count of
messages (``bench.messages``), at the prices of this run.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import cycle, islice
from typing import NamedTuple, TypeAlias

from bench import unit_costs
from bench.lookups import hosts
from bench.lookups.fleet import BATCH, FIRST_PORT, Fleet, Request, network, start_responder
from bench.lookups.hosts import Host
from bench.runner import ROOT, Run
from bench.samples import Sample
from bench.support import previous_release
from bench.support.usage import Stopwatch
from bench.unit_costs import CURRENT, PREVIOUS
from wgmap.protocol import devices, holding

WORK = "work of the busiest minute"
WARM_UP_BATCH = 128

Create: TypeAlias = Callable[[Fleet, Host], Request]


class Release(NamedTuple):
    """A release's responder, and the case of ``bench.messages`` that has its agents' counts."""

    name: str
    counted_in: str
    pid: int
    fleet: Fleet


def _heartbeat(_fleet: Fleet, host: Host) -> Request:
    member = hosts.members(host.tenant)[host.index % 2]
    data = holding.encode(holding.Heartbeat(is_ready=host.index % 2 == 0))
    return Request(member.control_address.packed, data)


def _poll(_fleet: Fleet, host: Host) -> Request:
    """Return the poll by which a gateway that is up to date renews its subscription."""
    member = hosts.members(host.tenant)[host.index % 2]
    nonce = random.getrandbits(63)
    query = devices.ChangeQuery(nonce, hosts.CLUSTER_ID, 1, subscribes=True)
    return Request(member.control_address.packed, devices.encode(query))


KINDS: dict[str, Create] = {
    "contact": Fleet.contact,
    "check": Fleet.check,
    "lookup": Fleet.lookup,
    "sign of life": Fleet.sign_of_life,
    "probe": Fleet.probe,
    "heartbeat": _heartbeat,
    "poll": _poll,
}


def measure(run: Run) -> Iterator[Sample]:
    """Measure each kind of message at each responder in turn, after warming their caches."""
    size = run.size(30_000, short=250)
    count = run.size(20 * BATCH, short=BATCH)
    with network(run) as sockets, ExitStack() as stack:
        previous = stack.enter_context(previous_release.checked_out(run))
        choices = (PREVIOUS, PREVIOUS, previous), (CURRENT, unit_costs.NO_POLICY, ROOT)
        releases = []
        for port, (name, counted_in, sources) in enumerate(choices, FIRST_PORT):
            pid = stack.enter_context(start_responder(run, sockets, size, port, sources))
            fleet = Fleet(sockets, port, size, pid)
            fleet.settle()
            # Each host has been looked up before, and has subscribed to the list of servers.
            for create in (_look_up_a_peer, Fleet.sign_of_life):
                requests = (create(fleet, host) for host in hosts.shuffled(size))
                fleet.exchange(requests, WARM_UP_BATCH)
            releases.append(Release(name, counted_in, pid, fleet))
        everybody = list(hosts.shuffled(size))
        yield from _time(releases[-1], "first check", Fleet.first_check, everybody)
        senders = cycle(everybody)
        for _ in range(run.size(7, short=1)):
            yield from _take_turns(releases, senders, count)


def _look_up_a_peer(fleet: Fleet, host: Host) -> Request:
    return fleet.lookup(host, distance=1)


def _take_turns(
    releases: Sequence[Release], senders: Iterator[Host], count: int
) -> Iterator[Sample]:
    prices: dict[str, dict[str, unit_costs.Price]] = {release.name: {} for release in releases}
    for kind, create in KINDS.items():
        some = list(islice(senders, count))
        for release in releases:
            if (release.name, kind) != (PREVIOUS, "check"):
                time, datagrams = _time(release, kind, create, some)
                prices[release.name][kind] = unit_costs.Price(time.value, datagrams.value)
                yield from (time, datagrams)
    for release in releases:
        counts = unit_costs.counts(release.counted_in, unit_costs.BUSIEST_MINUTE)
        work_us = unit_costs.work_us(counts, prices[release.name])
        yield Sample(f"{WORK}/{release.name}", "processor time", work_us, "µs")


def _time(
    release: Release, kind: str, create: Create, senders: Sequence[Host]
) -> tuple[Sample, Sample]:
    """Return the CPU time and the datagrams of one message of a kind."""
    fleet = release.fleet
    requests = [create(fleet, host) for host in senders]
    fleet.datagrams = 0
    stopwatch = Stopwatch(release.pid)
    fleet.exchange(requests)
    case = f"{kind}/{release.name}"
    return (
        Sample(case, "processor time", stopwatch.cpu_us() / len(requests), "µs"),
        Sample(case, "datagrams", fleet.datagrams / len(requests), "each"),
    )
