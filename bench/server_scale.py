"""One real map server with 50,000 control tunnels, or 100,000 peers without tunnels.

The agents are simulated (``support.crowd``), and share the machine with the server. They start in a
queue, whose rate is all that ``sizing.return_s`` knows of the machine. Then they return all at once
from two outages: one of all hosts, and one of the server.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil
import tomli_w

from bench import sizing
from bench.runner import Benchmark, Run
from bench.samples import Sample, Target, quantile
from bench.support.clients import create_host
from bench.support.crowd import Crowd, Return
from bench.support.processes import Remote, remote, spawned
from bench.support.usage import Meter
from wgmap.errors import UnavailableError
from wgmap_chaos.faults.servers import power_off, process_killed
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.observation import SERVER_ROLES
from wgmap_chaos.lab.topology import CONTROL_PREFIX, OVERLAY
from wgmap_chaos.lab.waiting import Deadline
from wgmap_chaos.workloads import client_host, nat_paths
from wgmap_chaos.workloads.flow import Flow, FlowRecord
from wgmap_cluster.cli.client import Client
from wgmap_cluster.replica.__main__ import ENDPOINTS_FILE

SMALL = 1_000  # tunnels
MEDIUM = 30_000
LARGE = 50_000  # wireguard-go holds 65,536 peers
PEERS = 100_000  # without tunnels
HOSTS_RETURN = "all hosts boot"
SERVER_RETURNS = "the server boots"
PATIENCE = 1.5  # A return is watched for this multiple of the model's time.
IMPORT_BATCH = 250  # peers; they fit into one entry of the log
UNPROTECTED = ("::1", 14342)


class Fleet(NamedTuple):
    """A crowd that runs, its size, and the rate per second at which it started in a queue."""

    crowd: Remote[Crowd]
    size: int
    rate: float

    @property
    def model_s(self) -> float:
        """The time within which all its agents must be registered again."""
        return sizing.return_s(self.size, self.rate)

    def watch_return(self) -> Return:
        """Wait until its agents are registered again, or far beyond the model's time."""
        return self.crowd.call(Crowd.watch_return, PATIENCE * self.model_s)


def grow(crowd: Remote[Crowd], admin_socket: Path, size: int) -> Fleet:
    """Enrol agents until there are ``size``, and start them in a queue. Raises WgmapError."""
    peers = crowd.call(Crowd.create, size)
    client = Client(admin_socket)
    for start in range(0, len(peers), IMPORT_BATCH):
        client.change("POST", "/v1/imports", {"peers": peers[start : start + IMPORT_BATCH]})
    return Fleet(crowd, size, crowd.call(Crowd.start_in_queue))


def measure_idle(fleet: Fleet, pids: Mapping[str, int | None], seconds: float) -> Iterator[Sample]:
    """Measure the cost of agents that only renew, ask whether the server lives, and rekey."""
    case = f"idle/{fleet.size:,} agents"
    meter = Meter({name: [pid] for name, pid in pids.items()})
    received_bytes = fleet.crowd.call(Crowd.count_received_bytes, seconds)
    for name in pids:
        yield Sample(case, f"{name} load", meter.cpu_percent(name), "% of a core")
        yield Sample(case, f"{name} memory", meter.memory_mb(name), "MB")
    yield Sample(case, "outgoing traffic", 8 * received_bytes / seconds / 1e6, "Mbit/s")


def measure_moves(fleet: Fleet, seconds: float) -> Iterator[Sample]:
    """Measure the time from a change of address, through the probe, to the acknowledgement."""
    case = f"move/{fleet.size:,} agents"
    latencies = fleet.crowd.call(Crowd.move_in_turn, seconds)
    yield Sample(case, "median latency", quantile(latencies, 0.5), "ms")
    yield Sample(case, "99th percentile", quantile(latencies, 0.99), "ms")


def describe_return(
    outage: str, fleet: Fleet, course: Return, pids: Mapping[str, int | None]
) -> Iterator[Sample]:
    """Yield the model's time, and then what was measured. ``pids`` are the server's, afterwards."""
    yield Sample(f"{outage}/model", "all registered", fleet.model_s, "s")
    case = f"{outage}/measured"
    yield Sample(case, "agents", fleet.size, "agents")
    yield Sample(case, "all registered", course.times_s[-1], "s")
    yield Sample(case, "99 % registered", quantile(course.times_s, 0.99), "s")
    yield Sample(case, "half registered", quantile(course.times_s, 0.5), "s")
    for name, count in sorted(course.counters.items()):
        yield Sample(case, name, count / fleet.size, "for each agent")
    yield Sample(case, "lag of the agents' timers", course.max_lag_s, "s")
    meter = Meter({name: [pid] for name, pid in pids.items()})
    for name in pids:
        yield Sample(case, f"{name} peak memory", meter.peak_memory_mb(name), "MB")


# ------------------------------------------------------------------------------------ with tunnels


def measure_tunnels(run: Run) -> Iterator[Sample]:
    """Grow a fleet in steps, and let it return from both outages beside two real agents."""
    small, medium, large = run.size((SMALL, MEDIUM, LARGE), short=(10, 20, 30))
    move_s = run.size(5.0, short=0.3)
    with run.lab(servers=1, agents=2) as lab:
        [server] = lab.file.servers
        create = partial(Crowd.with_tunnels, create_host(lab), client_host.server_endpoint(server))
        with remote(create) as crowd:
            run.prioritize(pids=[crowd.pid])
            fleet = grow(crowd, server.admin_socket, small)
            yield from measure_idle(fleet, _lab_pids(lab), run.size(20.0, short=0.3))
            yield from measure_moves(fleet, move_s)
            fleet = grow(crowd, server.admin_socket, medium)
            yield from measure_moves(fleet, move_s)
            fleet = grow(crowd, server.admin_socket, large)
            yield Sample(f"queue/{large:,} agents", "rate", fleet.rate, "per second")
            yield from measure_idle(fleet, _lab_pids(lab), run.size(60.0, short=0.3))

            def boot_hosts() -> Return:
                crowd.call(Crowd.boot_all)
                return fleet.watch_return()

            def boot_server() -> Return:
                asyncio.run(power_off(lab, server.name))
                crowd.call(Crowd.skip_outage)
                with ThreadPoolExecutor() as pool:
                    course = pool.submit(fleet.watch_return)
                    lab.start_servers()
                    run.prioritize(lab)
                    return course.result()

            for outage, action in ((HOSTS_RETURN, boot_hosts), (SERVER_RETURNS, boot_server)):
                if action is boot_server:
                    asyncio.run(_save_endpoints(lab, fleet.size))
                course, flow = asyncio.run(_beside_a_flow(lab, action))
                yield from describe_return(outage, fleet, course, _lab_pids(lab))
                yield Sample(f"{outage}/allowed", "lost in a tunnel", 0, "packets")
                yield Sample(f"{outage}/measured", "lost in a tunnel", len(flow.lost), "packets")
                yield Sample(f"{outage}/measured", "sent in a tunnel", len(flow.sent), "packets")


async def _beside_a_flow(lab: Lab, action: Callable[[], Return]) -> tuple[Return, FlowRecord]:
    """Run a function while the lab's two agents exchange packets through a direct tunnel."""
    sender, receiver = lab.file.agents
    await asyncio.to_thread(lab.ping, sender, receiver)
    await nat_paths.wait_for_path(sender, receiver, "direct")
    async with Flow(sender.netns, receiver.netns, receiver.eids[0], linger_s=5.0) as flow:
        course = await asyncio.to_thread(action)
    return course, flow.record


async def _save_endpoints(lab: Lab, count: int) -> None:
    """Make sure that the server has saved all agents' endpoints, as it has after some minutes."""
    [server] = lab.file.servers
    path = server.state_dir / ENDPOINTS_FILE

    def are_saved() -> bool:
        return path.exists() and path.read_text().count("\n") >= count

    if not are_saved():
        async with process_killed(lab, server.name, "replica"):  # A new one saves them first.
            pass
        await asyncio.to_thread(Deadline(120.0).wait, are_saved, lambda: "endpoints are saved", 1.0)


def _lab_pids(lab: Lab) -> dict[str, int | None]:
    [server] = lab.file.servers
    pids = {role: lab.role_pid(server.name, role) for role in SERVER_ROLES}
    return {**pids, "wireguard-go": server.wireguard[server.control_interface]}


# --------------------------------------------------------------------------------- without tunnels


def measure_peers(run: Run) -> Iterator[Sample]:
    """Do the same with more peers than wireguard-go holds, at a server with ``insecure_listen``."""
    size = run.size(PEERS, short=30)
    with run.private_network(), run.directory() as directory:
        shell.run(["ip", "-6", "route", "add", "local", str(CONTROL_PREFIX), "dev", "lo"])
        server = UnprotectedServer(directory)
        with remote(partial(Crowd.without_tunnels, UNPROTECTED)) as crowd:
            with server.running() as supervisor:
                server.wait_until_ready()
                run.prioritize(pids=[crowd.pid, *_child_pids(supervisor).values()])
                fleet = grow(crowd, server.admin_socket, size)
                yield Sample(f"queue/{size:,} agents", "rate", fleet.rate, "per second")
                yield from measure_idle(fleet, _child_pids(supervisor), run.size(10.0, short=0.3))
                crowd.call(Crowd.boot_all)
                course = fleet.watch_return()
                yield from describe_return(HOSTS_RETURN, fleet, course, _child_pids(supervisor))
            crowd.call(Crowd.skip_outage)
            with server.running() as supervisor:
                course = fleet.watch_return()
                yield from describe_return(SERVER_RETURNS, fleet, course, _child_pids(supervisor))


class UnprotectedServer:
    """A cluster of one server that serves LISP on loopback. Methods raise LabError."""

    def __init__(self, directory: Path) -> None:
        """Found the cluster."""
        self.admin_socket = directory / "admin.sock"
        self._log = directory / "log"
        config = directory / "server.toml"
        address, port = UNPROTECTED
        settings = {
            "server": {
                "name": "bench",
                "endpoints": ["192.0.2.1"],
                "state_dir": str(directory / "state"),
                "admin_socket": str(self.admin_socket),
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


def _child_pids(supervisor: int) -> dict[str, int]:
    """Return the process IDs of a server by role."""
    children = {
        role: child.pid
        for child in psutil.Process(supervisor).children()
        for role in ("replica", "responder", "admin")
        if f"wgmap_cluster.{role}" in child.cmdline()
    }
    return {"supervisor": supervisor, **children}


BENCHMARK = Benchmark(
    "One server with 50,000 tunnels, or 100,000 peers",
    cases={"tunnels": measure_tunnels, "peers": measure_peers},
    targets=[
        Target(
            f"tunnels/move/{MEDIUM:,} agents",
            f"tunnels/move/{SMALL:,} agents",
            "median latency",
            1.5,
        ),
        *(
            Target(f"{case}/{outage}/measured", f"{case}/{outage}/model", "all registered", 1)
            for case in ("tunnels", "peers")
            for outage in (HOSTS_RETURN, SERVER_RETURNS)
        ),
        *(
            Target(f"tunnels/{outage}/measured", f"tunnels/{outage}/allowed", "lost in a tunnel", 1)
            for outage in (HOSTS_RETURN, SERVER_RETURNS)
        ),
    ],
)
