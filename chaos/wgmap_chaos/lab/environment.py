"""Extra environment variables for a lab's daemons, stored as one JSON file per host.

The file is read at every start of the host's daemon, so a fault can change it and restart the
daemon.
"""

import json
import os
from collections.abc import Callable, Mapping

from wgmap_chaos.lab.topology import Host, Paths, Topology

Environments = Callable[[Topology, Host], Mapping[str, str]]


def nothing(_topology: Topology, _host: Host) -> Mapping[str, str]:
    """Return no extra environment variables for any host; this is the default."""
    return {}


def of(paths: Paths, name: str) -> dict[str, str]:
    """Return the whole environment for one host's daemon; raises OSError, ValueError."""
    return {**os.environ, **added(paths, name)}


def added(paths: Paths, name: str) -> dict[str, str]:
    """Return the extra variables of one host; raises OSError or ValueError."""
    path = paths.environment(name)
    variables: dict[str, str] = json.loads(path.read_bytes()) if path.exists() else {}
    return variables


def add(paths: Paths, name: str, variables: Mapping[str, str]) -> None:
    """Add or change variables of one host, from its daemon's next start on; raises OSError."""
    if variables:
        paths.environment(name).write_text(json.dumps({**added(paths, name), **variables}))
