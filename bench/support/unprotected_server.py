"""A real server without control tunnels, and the enrolment of a crowd at any server."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from ipaddress import IPv6Address
from pathlib import Path

import psutil
import tomli_w

from bench.runner import Run
from bench.support.population import Population
from bench.support.processes import Remote, remote, spawned
from wgmap.addresses import prefix_to_bytes
from wgmap.cli.api_client import Client
from wgmap.errors import UnavailableError
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.topology import CONTROL_PREFIX, OVERLAY
from wgmap_chaos.lab.waiting import Deadline
from wgmap_cluster.state import servers
from wgmap_cluster.stream.messages import sum_counters

NAME = "bench"
ENDPOINT = ("::1", 14342)
IMPORT_BATCH = 200  # peers; they fit into one entry of the log


def enrol(crowd: Remote[Population], admin_socket: Path, size: int) -> None:
    """Create and enrol agents and their tenants until there are ``size``. Raises WgmapError."""
    tenants, peers = crowd.call(Population.create, size)
    client = Client(admin_socket)
    for tenant in tenants:
        client.change("POST", "/v1/tenants", tenant)
    for start in range(0, len(peers), IMPORT_BATCH):
        client.change("POST", "/v1/imports", {"peers": peers[start : start + IMPORT_BATCH]})


class UnprotectedServer:
    """A cluster of one server that serves LISP on loopback. Methods raise LabError."""

    def __init__(self, directory: Path, *, port: int = ENDPOINT[1], responders: int = 1) -> None:
        """Found the cluster."""
        self.admin_socket = directory / "admin.sock"
        self._log = directory / "log"
        config = directory / "server.toml"
        address, _ = ENDPOINT
        settings = {
            "server": {
                "name": NAME,
                "endpoints": ["192.0.2.1"],
                "state_dir": str(directory / "state"),
                "admin_socket": str(self.admin_socket),
                "responders": responders,
            },
            "control": {"insecure_listen": f"[{address}]:{port}", "prefix": str(CONTROL_PREFIX)},
            "overlay": {"prefixes": list(map(str, OVERLAY))},
        }
        config.write_text(tomli_w.dumps(settings))
        program = shell.program("wgmap-server")
        shell.run([program, "init", "--config", str(config), "--no-start"])
        self._command = [program, "run", "--config", config]

    @contextmanager
    def running(self) -> Iterator[int]:
        """Start the server, yield its supervisor's process ID, and kill it afterwards."""
        with self._log.open("a") as log, spawned(self._command, stderr=log) as process:
            yield process.pid

    def wait_until_ready(self) -> None:
        """Wait until the server has the cluster's data."""

        def has_data() -> bool:
            with suppress(UnavailableError):
                return bool(Client(self.admin_socket).get("/v1/status")["cluster_id"])
            return False

        Deadline(60.0).wait(has_data, lambda: f"the server answers\n{shell.tail(self._log)}")

    def responder_counters(self) -> Counter[str]:
        """Return the responder's counters, which are up to a second old. Raises WgmapError."""
        return sum_counters(Client(self.admin_socket).get("/v1/counters")["responders"])


@contextmanager
def server_and_crowd(run: Run) -> Iterator[tuple[UnprotectedServer, Remote[Population]]]:
    """Provide a server that does not run yet and an empty crowd, in a network of their own."""
    with run.private_network(), run.directory() as directory:
        shell.run(["ip", "-6", "route", "add", "local", str(CONTROL_PREFIX), "dev", "lo"])
        _, address = servers.addresses(prefix_to_bytes(CONTROL_PREFIX), NAME)
        with remote(partial(Population.without_tunnels, ENDPOINT, IPv6Address(address))) as crowd:
            yield UnprotectedServer(directory), crowd


def child_pids(supervisor: int) -> dict[str, int]:
    """Return the process IDs of a server by role."""
    children = {
        role: child.pid
        for child in psutil.Process(supervisor).children()
        for role in ("replica", "responder", "admin")
        if f"wgmap_cluster.{role}" in child.cmdline()
    }
    return {"supervisor": supervisor, **children}
