"""TCP ports on loopback.

They lie below the ephemeral ports, so no outgoing connection takes one while its server is down.
Each worker of pytest has a range of its own.
"""

import os
import random
import socket
from itertools import cycle, islice

_FIRST_PORT = 11_000  # Browsers refuse 10080.
_PORTS_PER_WORKER = 300
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % 64
_START = _FIRST_PORT + _WORKER * _PORTS_PER_WORKER
# In a random order, since a test's subprocess and another run of pytest have the same range.
_PORTS = cycle(random.Random().sample(range(_START, _START + _PORTS_PER_WORKER), _PORTS_PER_WORKER))


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def free_ports(count: int) -> list[int]:
    """Return loopback ports that were free a moment ago."""
    ports = list(islice(filter(_is_free, islice(_PORTS, _PORTS_PER_WORKER)), count))
    assert len(ports) == count, "this worker's ports are used up"
    return ports


def free_port() -> int:
    return free_ports(1)[0]


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
