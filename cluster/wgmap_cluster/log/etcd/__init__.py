"""The replicated log on an etcd cluster, which holds all durable state (docs/adr/0022-etcd.md).

``log.EtcdLog`` is the entry point. ``keys`` describes the data in etcd, ``watcher`` reads it, and
``proposals``, ``snapshots`` and ``exchange`` write it. Only this module, ``founding`` and
``position`` can be imported without the extra ``wgmap[etcd]``.
"""

from importlib.util import find_spec

from wgmap.errors import ConfigError
from wgmap_cluster.config import EtcdSection


def check_usable(settings: EtcdSection) -> None:
    """Raise ConfigError if the ``wgmap[etcd]`` libraries are missing, or a TLS file is unusable."""
    if not all(map(find_spec, ("grpc", "aetcd"))):
        raise ConfigError(
            "[etcd] needs libraries that are not installed; install the package wgmap-server, or"
            " with pip the extra wgmap[etcd]"
        )
    settings.read_tls()
