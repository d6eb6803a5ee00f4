"""The work of one responder for the same fleet, with three and with six servers.

Real agents choose the servers, and real responders answer, in the simulator of the tests. The work
is the CPU time in a responder's handlers. It includes neither sockets nor idle timers.
"""

import random
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from bench.runner import ROOT, Run
from bench.samples import Sample

sys.path.append(str(ROOT / "tests"))  # The simulator is not installed.

from support.sim.agents.lab import Lab

CONTACTS_PER_HOUR = 20  # that each agent begins
HANDLERS = ("admit", "serve", "on_replica_message")


class Work:
    """The CPU time and the datagrams of all responders together."""

    def __init__(self, lab: Lab) -> None:
        self.seconds = 0.0
        self.datagrams = 0
        for server in lab.servers:
            for name in HANDLERS:
                setattr(server.service, name, self._timed(name, getattr(server.service, name)))

    def _timed(self, name: str, handler: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: object) -> Any:
            started_at = time.thread_time()
            result = handler(*arguments)
            if name == "serve":  # It is a generator.
                result = list(result)
                self.datagrams += 1
            self.seconds += time.thread_time() - started_at
            return result

        return call


def measure(run: Run) -> Iterator[Sample]:
    """Make the same contacts in both clusters, interleaved so that CPU noise affects both alike."""
    agents, seconds = run.size((40, 1200), short=(3, 120))
    labs = [_start_lab(servers, agents) for servers in (3, 6)]
    works = [Work(lab) for lab in labs]
    rng = random.Random(1)
    contacts = agents * CONTACTS_PER_HOUR * seconds // 3600
    for _ in range(contacts):
        source, destination = rng.sample(range(agents), 2)
        for lab in labs:
            lab.hosts[source].app.ping(lab.hosts[destination].eid)
            lab.world.run(seconds / contacts)
    for lab, work in zip(labs, works, strict=True):
        case = f"{len(lab.servers)} servers"
        agent_hours = len(lab.servers) * agents * seconds / 3600
        yield Sample(case, "work of a responder", 1e3 * work.seconds / agent_hours, "ms/agent/h")
        yield Sample(case, "datagrams to a responder", work.datagrams / agent_hours, "per agent/h")


def _start_lab(servers: int, agents: int) -> Lab:
    lab = Lab(delay=0.01, agents=0, servers=servers)
    lab.checks_invariants = False
    lab.rotate_key()
    for number in range(1, agents + 1):
        lab.add_host(number)
    lab.start()
    return lab
