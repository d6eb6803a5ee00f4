"""A real map server on loopback, and the CPU time that an operator's work costs at both ends."""

import io
import json
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout, suppress
from ipaddress import IPv4Address
from pathlib import Path
from typing import NamedTuple

import psutil

from bench.runner import Run
from bench.support import peers, usage
from bench.support.processes import spawned
from wgmap.cli.api_client import Client
from wgmap.errors import WgmapError
from wgmap.wg.keys import PublicKey
from wgmap_cluster.cli.main import main
from wgmap_cluster.setup import founding

SOCKET = "admin.sock"
START_ATTEMPTS = 600
FIRST_ADDRESS = IPv4Address("10.64.0.1")
OVERLAY = "10.64.0.0/12"
# Runs a command, and then prints the process's CPU time and its peak memory (proc_pid_status(5)).
_MEASURED_PROGRAM = """
import sys, time
from wgmap_cluster.cli.main import main
code = main(sys.argv[1:])
peak = open("/proc/self/status").read().partition("VmHWM:")[2].split()[0]
print(time.process_time(), peak, file=sys.stderr)
sys.exit(code)
"""


class Cost(NamedTuple):
    """CPU times in milliseconds. The server's is that of all its processes."""

    client: float
    server: float


class Usage(NamedTuple):
    """What a whole process of the command has used."""

    cpu_ms: float
    memory_mb: float


def key(label: object) -> str:
    """Return a public key that has no private key."""
    return str(PublicKey(peers.derive_key(str(label))))


def write_hosts(path: Path, tenant: str, count: int) -> None:
    """Write a file of JSON lines with hosts of OVERLAY, named ``host-0`` and so on."""
    with path.open("w") as file:
        for number in range(count):
            host = {"name": f"host-{number}", "tenant": tenant, "tags": [f"team{number % 10}"]}
            own = {"control_key": key(number), "prefixes": [f"{FIRST_ADDRESS + number}/32"]}
            print(json.dumps(host | own), file=file)


def wgmap(command: str, *, may_fail: bool = False) -> str:
    """Run a command in this process, and return its output. Raises WgmapError if it fails."""
    out, err = io.TextIOWrapper(io.BytesIO(), write_through=True), io.StringIO()
    with redirect_stdout(out), redirect_stderr(err):
        code = main([*shlex.split(command), f"--socket={SOCKET}"])
    if code and not may_fail:
        raise WgmapError(f"wgmap {command}: {err.getvalue()}")
    out.seek(0)
    return out.read()


def run_process(command: str, environment: Mapping[str, str] = os.environ) -> Usage:
    """Run a command in a process of its own. Raises CalledProcessError if it fails."""
    words = [sys.executable, "-P", "-c", _MEASURED_PROGRAM, *shlex.split(command)]
    variables = {**environment, "WGMAP_SOCKET": SOCKET}
    ended = subprocess.run(
        words, env=variables, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, check=True
    )
    cpu_s, kibibytes = ended.stderr.split()[-2:]
    return Usage(1e3 * float(cpu_s), 1024 * int(kibibytes) / 1e6)


class Server:
    """The running server, whose admin socket is SOCKET in the working directory."""

    def __init__(self, pid: int) -> None:
        self.client = Client(Path(SOCKET))
        self._supervisor = psutil.Process(pid)

    def cost(self, work: Callable[[], object]) -> Cost:
        """Call a function, and return the CPU time of this process and of the server."""
        server_s = self._cpu_s(self._supervisor.children(recursive=True))
        client_s = time.process_time()
        work()
        client_s = time.process_time() - client_s
        server_s = self._cpu_s(self._supervisor.children(recursive=True)) - server_s
        return Cost(1e3 * client_s, 1e3 * server_s)

    def _cpu_s(self, processes: list[psutil.Process]) -> float:
        total_s = 0.0
        for process in processes:
            with suppress(psutil.NoSuchProcess, OSError):  # A policy's job has just ended.
                total_s += usage.cpu_s(process)
        return total_s


@contextmanager
def serving(run: Run) -> Iterator[Server]:
    """Found a cluster of one server in a temporary directory, and work there for the block."""
    with run.directory() as directory, chdir(directory), run.private_network():
        config = directory / "server.toml"
        config.write_text(
            f'[server]\nname = "ms1"\nstate_dir = "{directory}/state"\nendpoints = ["192.0.2.1"]\n'
            f'admin_socket = "{directory / SOCKET}"\n'
            '[control]\ninsecure_listen = "127.0.0.1:4342"\n'
        )
        (directory / "state").mkdir(0o700)
        founding.init(config, None, (), ())
        program = Path(sys.executable).with_name("wgmap-server")
        with spawned([program, "run", "--config", config], stderr=subprocess.DEVNULL) as process:
            server = Server(process.pid)
            _wait_for_leader(server.client)
            yield server
            process.terminate()
            process.wait()


def _wait_for_leader(client: Client) -> None:
    for _ in range(START_ATTEMPTS):
        with suppress(WgmapError):
            if client.get("/v1/usage/months"):
                return
        time.sleep(0.1)
    raise WgmapError("the server has not started")
