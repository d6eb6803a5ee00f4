"""The simulated hosts of ``wgmap_chaos.crowd`` as a lab's clients, in a process of their own.

They live in their own namespace on the underlay. The lab delays only the packets that go to them.
``fleet`` has what they do for a benchmark, and ``data_plane`` lets them answer real agents.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from bench.runner import Run
from bench.support.clients.fleet import Fleet
from bench.support.processes import Remote, remote
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_chaos.crowd.members import UNDERLAY
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.workloads import client_host

RETRY_S = 1.0  # A loaded server has answered by then, so it gets no copies.


class FleetProcess:
    """The benchmark's handle on the process in which the ``Fleet`` runs."""

    def __init__(self, lab: Lab, fleet: Remote[Fleet]) -> None:
        self._lab = lab
        self.call = fleet.call
        self.pid = fleet.pid

    def add(self, count: int, tenant: TenantId = DEFAULT_TENANT) -> None:
        """Enrol more clients, and wait until all are registered. Raises WgmapError."""
        enrolments = self.call(Fleet.create, count, tenant)
        client_host.enrol(self._lab.file.servers[0], enrolments)
        self.call(Fleet.start)


@contextmanager
def simulated_clients(run: Run, lab: Lab, retry_s: float = RETRY_S) -> Iterator[FleetProcess]:
    """Connect an empty fleet to a lab; ``retry_s`` is as in ``Fleet``. Raises LabError."""
    with remote(partial(Fleet, create_host(lab), client_host.servers(lab.file), retry_s)) as fleet:
        run.prioritize(pids=[fleet.pid])
        yield FleetProcess(lab, fleet)


def create_host(lab: Lab) -> str:
    """Create a namespace that has all members' addresses, and return its name. Raises LabError."""
    netns = client_host.create_for_crowd(lab)
    for agent in lab.file.agents:
        Namespace(agent.netns).ip("route", "add", str(UNDERLAY), "via", str(client_host.ADDRESS))
    return netns
