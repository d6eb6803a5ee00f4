"""A server's CPU time for each kind of message of ordinary ``hosts``, when it is busy.

Messages come in batches, so the responder seldom wakes up for a single one. These costs therefore
decide how much a server can do, and ``bench.sizing`` uses them.

Moves go to a whole server, which is a cluster of its own with ``insecure_listen``: its responder
checks no cookies, its replica has no followers, and nobody has subscribed to the hosts. All other
messages go to a responder with its usual limits and a fake replica.
"""

import random
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import psutil

from bench.lookups import hosts
from bench.lookups.fleet import Fleet, Request, network, start_responder
from bench.lookups.hosts import Host
from bench.runner import Run
from bench.samples import Sample
from bench.support.unprotected_server import ENDPOINT, UnprotectedServer, child_pids
from bench.support.usage import cpu_s
from wgmap.addresses import IPNetwork, host_prefix
from wgmap.cli.api_client import Client
from wgmap.identifiers import TenantId
from wgmap.protocol import devices, holding
from wgmap.wg.keys import PublicKey
from wgmap_chaos.lab.topology import CONTROL_PREFIX

BATCH = 16  # The responder must serve so many contacts before it repeats the first notification.
MOVES_BATCH = 64  # The moves of a batch share their writes to the disk.


def measure(run: Run) -> Iterator[Sample]:
    """Measure the messages that a responder answers alone, and then moves."""
    with network(run) as udp:
        yield from measure_answers(run, udp)
        yield from measure_moves(run, udp)


def measure_answers(run: Run, udp: socket.socket) -> Iterator[Sample]:
    """Measure each kind of message in turn. Each host sends two first, to warm the caches."""
    size = run.size(5000, short=200)
    count = run.size(1000, short=BATCH)
    rng = random.Random(1)
    with start_responder(run, udp, size) as (pid, fleet):
        everybody = hosts.all_hosts(size)
        exchange(fleet, [_lookup(fleet, host, host.prefixes[0], rng) for host in everybody])
        exchange(fleet, [liveness_probe(fleet, host, rng) for host in everybody])
        members = [member for tenant in hosts.tenants(size) for member in hosts.members(tenant)]
        kinds: dict[str, Callable[[], Request]] = {
            "contact": partial(fleet.lookup, is_contact=True),
            "lookup": partial(fleet.lookup, is_contact=False),
            "sign of life": lambda: liveness_probe(fleet, rng.choice(everybody), rng),
            "heartbeat": lambda: _heartbeat(rng.choice(members)),
            "poll": lambda: _poll(rng.choice(members), rng),
        }
        for _ in range(run.size(7, short=1)):
            for kind, create in kinds.items():
                requests = [create() for _ in range(count)]
                yield from _time(kind, fleet, requests, {"responder": pid}, BATCH)
        fleet.settle()


def measure_moves(run: Run, udp: socket.socket) -> Iterator[Sample]:
    """Register all hosts, and then let each of them change its endpoint once in each round."""
    size = run.size(2000, short=100)
    with start_server(run, udp, size) as (supervisor, fleet):
        children = child_pids(supervisor)
        pids = {role: children[role] for role in ("responder", "replica")}
        run.prioritize(pids=pids.values())
        for nonce in range(2, 2 + run.size(3, short=1)):
            yield from _time("move", fleet, _moves(fleet, nonce), pids, MOVES_BATCH)


@contextmanager
def start_server(
    run: Run, udp: socket.socket, size: int, *, port: int = ENDPOINT[1], responders: int = 1
) -> Iterator[tuple[int, Fleet]]:
    """Run a whole server. Yield its supervisor's process ID, and its fleet once that is registered.

    Raises LabError, WgmapError and TimeoutError.
    """
    with run.directory() as directory:
        server = UnprotectedServer(directory, port=port, responders=responders)
        with server.running() as supervisor:
            server.wait_until_ready()
            _enrol(server.admin_socket, size)
            fleet = Fleet(udp, port, size)
            fleet.settle()  # The responders get the last tenants meanwhile.
            exchange(fleet, _moves(fleet, nonce=1), MOVES_BATCH)
            fleet.settle()
            yield supervisor, fleet


def _time(
    kind: str, fleet: Fleet, requests: Sequence[Request], pids: Mapping[str, int], batch: int
) -> Iterator[Sample]:
    processes = {role: psutil.Process(pid) for role, pid in pids.items()}
    before_s = {role: cpu_s(process) for role, process in processes.items()}
    fleet.datagrams = 0
    exchange(fleet, requests, batch)
    for role, process in processes.items():
        used_s = cpu_s(process) - before_s[role]
        yield Sample(kind, f"time of the {role}", 1e6 * used_s / len(requests), "µs")
    yield Sample(kind, "datagrams", fleet.datagrams / len(requests), "each")


def exchange(fleet: Fleet, requests: Sequence[Request], batch: int = BATCH) -> None:
    """Send requests in batches, each after the effects of the last. Raises TimeoutError."""
    for start in range(0, len(requests), batch):
        fleet.exchange(requests[start : start + batch])


def _lookup(fleet: Fleet, host: Host, prefix: IPNetwork, rng: random.Random) -> Request:
    data = host.request(prefix, rng.getrandbits(56), fleet.token(host))
    return Request(host.control_address.packed, data)


def liveness_probe(fleet: Fleet, host: Host, rng: random.Random) -> Request:
    """Return the liveness probe of ``Servers.ping``: a lookup of the server's own record."""
    return _lookup(fleet, host, host_prefix(CONTROL_PREFIX[1]), rng)


def _heartbeat(member: Host) -> Request:
    holder, _ = hosts.members(member.tenant)
    data = holding.encode(holding.Heartbeat(is_ready=member == holder))
    return Request(member.control_address.packed, data)


def _poll(member: Host, rng: random.Random) -> Request:
    """Return the poll by which a gateway that is up to date renews its subscription."""
    query = devices.ChangeQuery(rng.getrandbits(63), hosts.CLUSTER_ID, 1, subscribes=True)
    return Request(member.control_address.packed, devices.encode(query))


def _moves(fleet: Fleet, nonce: int) -> list[Request]:
    """Return a registration of each host. Each nonce has another endpoint."""
    everybody = hosts.all_hosts(fleet.size)
    random.Random(1).shuffle(everybody)  # The tenants take turns, as each has a share of the log.
    return [
        Request(host.control_address.packed, host.registration(nonce, fleet.token(host)))
        for host in everybody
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
