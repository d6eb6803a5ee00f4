"""The memory of a tenant with two hosts, in the three processes of a server.

*After a restore* is the growth of a real server's resident memory when it restores a generated
backup, from a small cluster to a large one. The server has no tunnels, and the hosts send nothing.

*A day after 100 events* adds what is left of the events. A real server cannot be made to wait for a
day, so that part is the growth of the resident memory of real tables in a process of their own. It
counts twice, because the replica and the admin process both have the events. The product's scan and
rule drop them, and memory that Python's allocator does not return counts as used. So does the
cluster's own feed, although it has the same size with any number of tenants.

The events are spread over one day, and so are dropped during the next. If all events expire
in the same minutes, the allocator keeps most of their memory for later rows, until a restart.
"""

import gc
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import psutil

from bench.customers import rows
from bench.runner import Run
from bench.samples import Sample, Target
from bench.support.unprotected_server import NAME, UnprotectedServer, child_pids
from wgmap.addresses import prefix_to_bytes
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.topology import CONTROL_PREFIX, OVERLAY
from wgmap_cluster.admin import backup
from wgmap_cluster.replica.old_events import KEPT_S, FeedScan
from wgmap_cluster.state import events
from wgmap_cluster.state.commands import SetPresence
from wgmap_cluster.state.event_expiry import drop_events
from wgmap_cluster.state.rows import Cluster, Presence, Row, pack, unpack
from wgmap_cluster.state.state import State
from wgmap_cluster.state.transaction import Transaction

SIZES = (2000, 20_000)  # tenants
EVENT_TENANTS = 5000
EVENTS = 100  # of each tenant
LIMIT_KB = 50.0
SETTLE_S = 3.0  # for the last rows to reach all processes, and for the indexes of the admin process
ROLES = ("replica", "responder", "admin")
PROCESSES_WITH_EVENTS = 2
RESTORED = "after a restore"
DAY_LATER = f"a day after {EVENTS} events"
METRIC = "memory of a tenant"
_CHUNK_BYTES = 64 * 1024
_CLUSTER = Cluster(bytes(16), prefix_to_bytes(CONTROL_PREFIX), tuple(map(prefix_to_bytes, OVERLAY)))
# For the case "memory". A target compares two cases, so the limit is one of them.
TARGETS = [Target(f"memory/{case}", "memory/limit", METRIC, 1.0) for case in (RESTORED, DAY_LATER)]


def measure(run: Run) -> Iterator[Sample]:
    """Measure the memory of each further tenant, without and with old events. Raises LabError."""
    small, large = run.size(SIZES, short=(10, 300))
    before, after = (_server_bytes(run, size) for size in (small, large))
    by_role_kb = {role: (after[role] - before[role]) / (large - small) / 1e3 for role in ROLES}
    restored_kb = sum(by_role_kb.values())
    tenants = run.size(EVENT_TENANTS, short=300)
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        recent, left = pool.submit(_event_bytes, tenants, run.size(EVENTS, short=3)).result()
    recent_kb, left_kb = (PROCESSES_WITH_EVENTS * size / tenants / 1e3 for size in (recent, left))
    yield Sample("limit", METRIC, LIMIT_KB, "KB")
    yield Sample(RESTORED, METRIC, restored_kb, "KB")
    for role, size_kb in by_role_kb.items():
        yield Sample(RESTORED, f"in the {role} process", size_kb, "KB")
    yield Sample(f"a day with {EVENTS} events", METRIC, restored_kb + recent_kb, "KB")
    yield Sample(DAY_LATER, METRIC, restored_kb + left_kb, "KB")


def _populated(tenants: int) -> State:
    state = State()
    state.put(_CLUSTER)
    _apply(state, rows.rows(_CLUSTER, tenants))
    return state


def _apply(state: State, changed: Iterable[Row]) -> None:
    """Write rows as a server does: decoded from bytes, so that they share no strings."""
    for chunk in pack(changed, _CHUNK_BYTES):
        for row in unpack(chunk):
            state.put(row)


def _server_bytes(run: Run, tenants: int) -> dict[str, int]:
    """Return the resident memory of each process of a server that has restored so many tenants."""
    with run.private_network(), run.directory() as directory:
        file = directory / "backup"
        with file.open("wb") as output:
            output.writelines(backup.write(_populated(tenants), 1, rows.ORIGIN.wall, NAME, None))
        server = UnprotectedServer(directory)
        with server.running() as supervisor:
            server.wait_until_ready()
            shell.run(
                [
                    shell.program("wgmap"),
                    "--socket",
                    str(server.admin_socket),
                    "restore",
                    str(file),
                ],
                timeout_s=170,
            )
            time.sleep(run.size(SETTLE_S, short=0.0))
            pids = child_pids(supervisor)
            return {role: psutil.Process(pids[role]).memory_info().rss for role in ROLES}


def _event_bytes(tenants: int, count: int) -> tuple[int, int]:
    """Return the resident memory that ``count`` events of each tenant take, at once and a day on.

    Raises LabError unless the old events are gone then.
    """
    gc.disable()  # as in a server
    state = _populated(tenants)
    process = psutil.Process()
    before = process.memory_info().rss
    times_s = [rows.SEEN_S + turn * KEPT_S // count for turn in range(count)]
    for turn, time_s in enumerate(times_s):
        for tenant in range(1, tenants + 1):
            row = Presence(rows.peer_number(tenant, 1), turn % 2 == 1, time_s)
            transaction = Transaction(state)
            events.store(transaction, SetPresence((row,), time_s), [row])
            changed = list(transaction.rows)
            transaction.roll_back()
            _apply(state, changed)
    recent = process.memory_info().rss
    scan = FeedScan()
    for time_s in times_s:
        while command := scan.step(state, time_s + KEPT_S):
            _apply(state, drop_events(state, command).rows)
    if len(state.events) > tenants + events.MAX_EVENTS:
        raise LabError(f"{len(state.events)} events of {tenants} tenants are left")
    return recent - before, process.memory_info().rss - before
