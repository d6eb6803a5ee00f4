"""A responder's CPU time for a first contact, in a small and in a large fleet.

Two responders with their usual limits take turns, for ordinary ``hosts``. A contact is a lookup,
its reply, and the destination's notification. Contacts come singly, which is the most expensive
case: the responder wakes up for each.
"""

import random
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import cycle, islice

from bench.lookups import hosts
from bench.lookups.fleet import FIRST_PORT, Fleet, network, start_responder
from bench.runner import Run
from bench.samples import Sample
from bench.support.usage import Stopwatch

PAUSE_S = 0.003  # Each of three servers with 100,000 agents has about this long between contacts.


def measure(run: Run) -> Iterator[Sample]:
    """Time first contacts in both fleets, interleaved so that machine noise affects both alike."""
    sizes = run.size((1000, 100_000), short=(100, 200))
    contacts = run.size(1000, short=10)
    rng = random.Random(1)
    with network(run) as sockets, ExitStack() as stack:
        responders = {}
        for port, size in enumerate(sizes, FIRST_PORT):
            pid = stack.enter_context(start_responder(run, sockets, size, port))
            fleet = Fleet(sockets, port, size)
            fleet.settle()
            responders[f"{size:,} peers"] = pid, fleet, cycle(hosts.shuffled(size))
        for _ in range(run.size(5, short=1)):
            for case, (pid, fleet, senders) in responders.items():
                stopwatch = Stopwatch(pid)
                fleet.datagrams = 0
                for host in islice(senders, contacts):
                    distance = rng.randrange(1, hosts.HOSTS_PER_TENANT)
                    fleet.exchange([fleet.contact(host, distance)])
                    time.sleep(PAUSE_S)
                yield Sample(case, "processor time", stopwatch.cpu_us() / contacts, "µs")
                yield Sample(case, "datagrams", fleet.datagrams / contacts, "each")
                fleet.settle()  # A late repeat must not reach the other fleet.
