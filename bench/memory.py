"""Resident memory of a map server with a million mappings, and what stuck readers add.

One real server. Each of 100,000 peers is enrolled with ten host prefixes and registers them, and
then the mappings are looked up at random. At last 100 readers connect to the replica's stream and
stop reading, each at another place in the tables. Prints Markdown and writes CSV.
"""

import asyncio
import json
import sys
import tempfile
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests"))

import measured  # noqa: E402
import results  # noqa: E402
from fleet import agents  # noqa: E402
from lookups import servers  # noqa: E402
from registrations import START_S, imported  # noqa: E402
from usage import Usage  # noqa: E402

from support.fakes.loopback_agents import address  # noqa: E402
from support.processes.supervisor import Server  # noqa: E402
from support.waiting import wait_until  # noqa: E402
from wgmap_chaos.lab.observation import admin_get  # noqa: E402
from wgmap_cluster.stream.messages import SOCKET_NAME, Attach, Frame, connect  # noqa: E402

PROCESSES = ("replica", "responder", "admin")
EACH = 10  # mappings of a peer
READERS = 100
WINDOW = 64  # registrations or lookups in progress


def write_peers(path: Path, count: int) -> Path:
    """Write a file for ``wgmap peer import``."""
    with path.open("w") as file:
        for number in range(count):
            peer = {"name": f"p{number}", "prefixes": agents.prefixes(number, EACH)}
            print(json.dumps(peer | {"control_address": address(number)}), file=file)
    return path


async def stuck_readers(server: Server, stack: AsyncExitStack, peers: int) -> int:
    """Connect readers that stop within peers, registrations or mappings; count those accepted."""
    accepted = 0
    for number in range(READERS):
        link = await connect(server.state / SOCKET_NAME)
        stack.push_async_callback(link.close)
        link.send(Attach(0, b""))
        left = 1 + number % 8 * peers // 2
        with suppress(EOFError, ConnectionError):
            while left > 0:
                left -= sum(len(one.rows) for one in await link.receive() if isinstance(one, Frame))
            accepted += 1
    return accepted


async def measure(folder: Path, server: Server, peers: int, seconds: float) -> measured.Notes:
    """Fill a server, and note its memory after each step."""
    notes, pids = measured.Notes(), server.pids()

    def note(phase: str) -> None:
        for name in PROCESSES:
            notes.note(phase, peers, name, "rss", Usage.of(pids[name]).rss_bytes / 1e6, "MB")

    def has_all() -> bool:
        status = admin_get(folder / "admin.sock", "/v1/status")
        return status is not None and status["mappings"] == peers * EACH

    note("empty")
    imported(server, write_peers(folder / "peers", peers))
    note(f"{peers:,} peers")
    agents.Agents.made(folder, server.address, peers, EACH).first(WINDOW)
    wait_until(has_all, "all mappings are registered")
    note(f"{peers * EACH:,} mappings")
    host, port = server.address
    responder = servers.Running("wgmap", pids["responder"], port, host, address(0))
    run = await servers.ask(folder, responder, peers * EACH, window=WINDOW, seconds=seconds, seed=1)
    note(f"after {run.answered:,} lookups")
    async with AsyncExitStack() as stack:
        accepted = await stuck_readers(server, stack, peers)
        await asyncio.sleep(seconds)  # buffers fill, and leases queue up
        note(f"{READERS} stuck readers, {accepted} of them accepted")
    return notes


def main() -> int:
    """Measure, and write the results."""
    parser = results.parser(__doc__, "memory")
    parser.add_argument("--peers", type=int, default=100_000)
    parser.add_argument("--seconds", type=float, default=10.0, help="of lookups, and of readers")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="wgmap-memory-") as name:
        folder = Path(name)
        for sources in (servers.SOURCES, agents.SOURCES):
            servers.build(folder, sources)
        with closing(Server(folder, replica="wgmap_cluster.replica")) as server:
            server.notify.settimeout(START_S)
            server.ready()
            values = asyncio.run(measure(folder, server, options.peers, options.seconds)).values
    lines = (
        [phase, *(f"{one.value:.0f} MB" for one in measured.pick(values, phase=phase))]
        for phase in dict.fromkeys(one.phase for one in values)
    )
    text = results.markdown(" | ".join(("state", *PROCESSES)), lines)
    results.publish(options, text, values, measured.write)
    return 0


if __name__ == "__main__":
    sys.exit(main())
