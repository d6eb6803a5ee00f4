"""Thousands of simulated agents in one process, with real WireGuard handshakes and LISP messages.

They live in their own namespace on a lab's underlay, and have no interfaces. The lab delays only
the packets that go to them. They send when a benchmark tells them; ``crowd`` has agents that follow
their own timers.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from bench.runner import Run
from bench.support.clients.fleet import Fleet
from bench.support.processes import Remote, remote
from wgmap_chaos.crowd.members import UNDERLAY, Member
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.workloads import client_host


class FleetProcess:
    """The benchmark's handle on the process in which the ``Fleet`` runs."""

    def __init__(self, lab: Lab, fleet: Remote[Fleet]) -> None:
        self._lab = lab
        self.call = fleet.call
        self.size = 0

    def add(self, count: int) -> None:
        """Enrol more clients, and wait until all are registered. Raises WgmapError."""
        members = [Member(number) for number in range(self.size, self.size + count)]
        client_host.enrol(self._lab.file.servers[0], [member.enrolment for member in members])
        self.call(Fleet.add, count)
        self.size += count


@contextmanager
def simulated_clients(run: Run, lab: Lab) -> Iterator[FleetProcess]:
    """Connect an empty fleet to a lab. Raises LabError."""
    with remote(partial(Fleet, create_host(lab), client_host.servers(lab.file))) as fleet:
        run.prioritize(pids=[fleet.pid])
        yield FleetProcess(lab, fleet)


def create_host(lab: Lab) -> str:
    """Create a namespace that has all members' addresses, and return its name. Raises LabError."""
    netns = client_host.create(lab.plan)
    Namespace(netns).ip("route", "add", "local", str(UNDERLAY), "dev", "lo")
    for host in lab.file.members:
        Namespace(host.netns).ip("route", "add", str(UNDERLAY), "via", str(client_host.ADDRESS))
    return netns
