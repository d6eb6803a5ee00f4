"""A responder's CPU time for a first contact, in a small and in a large fleet.

Two responders with their usual limits take turns, for ordinary ``hosts``. A contact is a lookup,
its reply, the destination's notification and its acknowledgement. Contacts come singly, which is
the most expensive case: the responder wakes up for each datagram. ``bench.sizing`` uses the result.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack

from bench.lookups.fleet import FIRST_PORT, network, start_responder
from bench.runner import Run
from bench.samples import Sample
from bench.support.usage import Meter

PAUSE_S = 0.003  # Each of three servers with 100,000 agents has about this long between contacts.


def measure(run: Run) -> Iterator[Sample]:
    """Time first contacts in both fleets, interleaved so that machine noise affects both alike."""
    sizes = run.size((1000, 100_000), short=(100, 200))
    contacts = run.size(1000, short=10)
    with network(run) as udp, ExitStack() as stack:
        responders = {
            f"{size:,} peers": stack.enter_context(start_responder(run, udp, size, port))
            for port, size in enumerate(sizes, FIRST_PORT)
        }
        for _ in range(run.size(5, short=1)):
            for case, (pid, fleet) in responders.items():
                meter = Meter({case: [pid]})
                fleet.datagrams = 0
                for _ in range(contacts):
                    fleet.exchange([fleet.lookup(is_contact=True)])
                    time.sleep(PAUSE_S)
                yield Sample(case, "processor time", 1e6 * meter.cpu_s(case) / contacts, "µs")
                yield Sample(case, "datagrams", fleet.datagrams / contacts, "each")
                fleet.settle()  # A late repeat must not reach the other fleet.
