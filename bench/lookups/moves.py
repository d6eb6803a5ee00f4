"""A server's CPU time for a move of an ordinary host, when it is busy.

The server is a cluster of its own with ``insecure_listen``: its responder checks no cookies, its
replica has no followers, and nobody has subscribed to the hosts. ``bench.sizing`` uses the result.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from bench.lookups import hosts
from bench.lookups.fleet import Fleet, Request, Sockets, network
from bench.lookups.hosts import Host
from bench.runner import Run
from bench.samples import Sample
from bench.support.unprotected_server import ENDPOINT, UnprotectedServer, child_pids
from bench.support.usage import Stopwatch
from wgmap.cli.api_client import Client
from wgmap.identifiers import TenantId
from wgmap.wg.keys import PublicKey

BATCH = 64  # The moves of a batch share their writes to the disk.


def measure(run: Run) -> Iterator[Sample]:
    """Register all hosts, and then let each of them change its endpoint once in each round."""
    size = run.size(2000, short=100)
    with network(run) as sockets, start_server(run, sockets, size) as (supervisor, fleet):
        children = child_pids(supervisor)
        pids = {role: children[role] for role in ("responder", "replica")}
        run.prioritize(pids=pids.values())
        for nonce in range(2, 2 + run.size(3, short=1)):
            requests = _moves(fleet, nonce)
            stopwatches = {role: Stopwatch(pid) for role, pid in pids.items()}
            fleet.exchange(requests, BATCH)
            for role, stopwatch in stopwatches.items():
                yield Sample(role, "processor time", stopwatch.cpu_us() / size, "µs")


@contextmanager
def start_server(
    run: Run, sockets: Sockets, size: int, *, port: int = ENDPOINT[1], responders: int = 1
) -> Iterator[tuple[int, Fleet]]:
    """Run a whole server. Yield its supervisor's process ID, and its fleet once that is registered.

    Raises LabError, WgmapError and TimeoutError.
    """
    with run.directory() as directory:
        server = UnprotectedServer(directory, port=port, responders=responders)
        with server.running() as supervisor:
            server.wait_until_ready()
            _enrol(server.admin_socket, size)
            fleet = Fleet(sockets, port, size)
            fleet.settle()  # The responders get the last tenants meanwhile.
            fleet.exchange(_moves(fleet, nonce=1), BATCH)
            fleet.settle()
            yield supervisor, fleet


def _moves(fleet: Fleet, nonce: int) -> list[Request]:
    """Return a registration of each host. Each nonce has another endpoint."""
    return [  # The tenants take turns, as each has a share of the log.
        Request(host.control_address.packed, host.registration(nonce, fleet.token(host)))
        for host in hosts.shuffled(fleet.size)
    ]


def _enrol(admin_socket: Path, size: int) -> None:
    """Add the tenants and hosts of a fleet to a server. Raises WgmapError."""
    client = Client(admin_socket)
    for tenant in hosts.tenants(size):
        name = f"tenant{tenant}"
        client.change("POST", "/v1/tenants", {"name": name, "instance_id": tenant})
        peers = [
            {
                "name": host.name,
                "tenant": name,
                "prefixes": list(map(str, host.prefixes)),
                "control_key": str(PublicKey(host.control_key)),
                "allowed_endpoints": [hosts.PUBLIC_ADDRESSES],
            }
            for host in map(partial(Host, TenantId(tenant)), range(hosts.HOSTS_PER_TENANT))
        ]
        client.change("POST", "/v1/imports", {"peers": peers})
