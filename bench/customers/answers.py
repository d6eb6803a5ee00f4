"""The time for status, the web UI's first page, a page of tenants and the metrics, by cluster size.

As in ``fleet_pages``, an admin server for each size runs in this process, without a log, and the
client asks them in turn. The metrics are rendered directly, because their listener would repeat its
last page to a client that asks so often.
"""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from ipaddress import ip_network
from pathlib import Path

from bench.customers import rows
from bench.fleet_pages import CLOCK_S, make_api, serve, time_request
from bench.runner import Run
from bench.samples import Sample, Target
from wgmap.addresses import prefix_to_bytes
from wgmap.clock import now
from wgmap.daemon.metrics.families import render
from wgmap.errors import WgmapError
from wgmap_cluster.admin import metrics
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.admin.replica import ReplicaClient
from wgmap_cluster.log.interface import LogStatus
from wgmap_cluster.state.rows import Cluster
from wgmap_cluster.stream.messages import ReplicaStatus
from wgmap_cluster.stream.notes import ServerNote

SIZES = (1000, 5000, 20_000, 100_000)
TENANTS = "tenants"
METRICS = "metrics"
# Each request, and a text that only a complete answer has.
REQUESTS = {
    "status": ("/v1/status", '"online": {hosts},'),
    "first page": ("/v1/fleet", '"online": {hosts},'),
    "page of tenants": ("/v1/tenants?limit=100", '"name": "customer-99"'),
    "page by free addresses": ("/v1/tenants?limit=100&order=pool_free", '"name": "customer-99"'),
}
TARGETS = [
    Target("answers/100,000 tenants", "answers/1,000 tenants", name, 3.0, always_met_up_to=20.0)
    for name in (*REQUESTS, METRICS)
]
_CLUSTER = Cluster(
    bytes(16),
    control_prefix=prefix_to_bytes(ip_network("fd00:1::/64")),
    overlay=tuple(prefix_to_bytes(ip_network(text)) for text in ("10.66.0.0/16", "fd66::/64")),
    clock=CLOCK_S,
)


def measure(run: Run) -> Iterator[Sample]:
    """Time each answer in clusters of all sizes, whose tenants have two online hosts each."""
    with run.directory() as directory:
        sizes = run.size(SIZES, short=(300, 600))
        yield from asyncio.run(_ask_all(directory, sizes, run.size(25, short=1)))


async def _ask_all(directory: Path, sizes: tuple[int, ...], rounds: int) -> list[Sample]:
    samples = []
    async with AsyncExitStack() as stack:
        servers = {}
        for size in sizes:
            replica = _make_replica(directory)
            api = make_api(directory, replica, rows.rows(_CLUSTER, size, with_audit=False), stack)
            await serve(api, directory / f"{size}.sock", stack)
            servers[size] = replica, api
            samples.append(Sample(f"{size:,} tenants", TENANTS, size, "count"))
        for size in sizes * rounds:
            case = f"{size:,} tenants"
            for name, (target, expected) in REQUESTS.items():
                time_s, answer = await time_request(directory / f"{size}.sock", target)
                if expected.format(hosts=size * len(rows.HOSTS)).encode() not in answer:
                    raise WgmapError(f"{target}: the answer is incomplete: {answer[:300]!r}")
                samples.append(Sample(case, name, 1e3 * time_s, "ms"))
            started_at = now()
            page = _render_metrics(*servers[size])
            samples.append(Sample(case, METRICS, 1e3 * (now() - started_at), "ms"))
            samples.append(Sample(case, "lines of metrics", page.count(b"\n"), "count"))
    return samples


def _make_replica(directory: Path) -> ReplicaClient:
    """Return a client without a replica, which holds the status of a healthy single server."""
    replica = ReplicaClient(directory / "unused.sock")
    note = ServerNote(1, authoritative=True, reachable_agents=0, wall_s=rows.SEEN_S)
    replica.last_status = ReplicaStatus(
        LogStatus("ms1", term=1, applied=1), (), note.encode(), 1, replica.counters()
    )
    replica.lease_until = float("inf")
    return replica


def _render_metrics(replica: ReplicaClient, api: AdminApi) -> bytes:
    families = metrics.families(replica, {}, None, api.fleet, api.counters)
    return render([*families, *metrics.gateway_families(api.gateway_health())])
