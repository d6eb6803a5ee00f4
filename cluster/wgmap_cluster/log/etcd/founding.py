"""Checks the etcd key prefix and bootstraps the log, for ``wgmap-server init`` and ``join``.

All functions raise ConfigError for wrong settings or if etcd refuses, and UnavailableError if it
does not answer. They import gRPC only when they are called, because it is optional.
"""

import asyncio

from wgmap.errors import ConfigError, ConflictError
from wgmap_cluster.config import EtcdSection
from wgmap_cluster.log.etcd import check_usable


def require_unused(settings: EtcdSection) -> None:
    """Raise ConflictError if the etcd key prefix already holds a cluster."""
    if _read_cluster_id(settings):
        raise _prefix_in_use(settings)


def require_cluster(settings: EtcdSection) -> bytes:
    """Return the ID of the cluster below the prefix. Raises ConfigError if there is none."""
    cluster_id = _read_cluster_id(settings)
    if not cluster_id:
        fix = "copy the [etcd] section of a server of that cluster"
        raise ConfigError(f"etcd has no cluster below {settings.prefix} to join; {fix}")
    return cluster_id


def found(settings: EtcdSection, cluster_id: bytes, command: bytes) -> None:
    """Bootstrap a log in etcd with one ``command``. Raises ConflictError if there is data."""
    check_usable(settings)
    from wgmap_cluster.log.etcd import oneshot  # noqa: PLC0415

    # The ID decides, because an attempt may take effect and lose only its answer.
    asyncio.run(oneshot.write_first_entry(settings, cluster_id, command))
    if _read_cluster_id(settings) != cluster_id:
        raise _prefix_in_use(settings)


def _read_cluster_id(settings: EtcdSection) -> bytes:
    check_usable(settings)
    from wgmap_cluster.log.etcd import oneshot  # noqa: PLC0415

    return asyncio.run(oneshot.read_cluster_id(settings))


def _prefix_in_use(settings: EtcdSection) -> ConflictError:
    return ConflictError(
        f"etcd has data below {settings.prefix} already; to join that cluster, pipe `wgmap server"
        " invite` on a member into `wgmap-server join`; for a new one, choose another etcd.prefix"
    )
