"""The names of all metrics, as the daemons' own code produces them."""

from collections.abc import Iterable
from pathlib import Path

from prometheus_client.core import Metric

from wgmap.daemon.metrics.families import process_families
from wgmap_agent.core.types import Status
from wgmap_agent.host import metrics as agent
from wgmap_cluster.admin import metrics as server
from wgmap_cluster.admin.fleet import Fleet
from wgmap_cluster.admin.replica import ReplicaClient


def agent_names() -> set[str]:
    """Return the names of an agent's metrics."""
    return _names(agent.page(Status(registered=False, servers=(), peers=(), counters={})))


def server_names() -> set[str]:
    """Return the names of a server's metrics, on either engine."""
    replica = ReplicaClient(Path())
    fleet = Fleet(replica.machine)
    families = *server.families(replica, {}, None, fleet, {}), *process_families({})
    return _names([*families, *server.gateway_families({}), *server.etcd_families({}, {})])


def _names(families: Iterable[Metric]) -> set[str]:
    return {family.name + ("_total" if family.type == "counter" else "") for family in families}
