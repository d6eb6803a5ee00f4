"""Takes a lab's servers through the life of a cluster with many tenants, and checks each step.

The cluster begins with one server and a generated backup, and a second server joins it later. The
servers have their default timeouts and take their daily backups. etcd has its default quota.

wireguard-go holds only 65,536 peers, so the tenants' hosts are enrolled without control keys, and
the servers make no tunnels for them. They never send anything. One more host has a real tunnel,
through which it looks up a host of its tenant.

The variable WGMAP_BENCH_TENANTS sets another number of tenants.
"""

import asyncio
import itertools
import json
import os
import select
import shutil
import socket
import time
import tomllib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from ipaddress import ip_network
from pathlib import Path
from typing import Any, NamedTuple

import click
import tomli_w
from msgspec.structs import replace

from bench.customers import rows
from bench.runner import TENANTS_VARIABLE, Run
from bench.samples import Sample
from bench.support.clients import create_host
from bench.support.usage import Meter
from wgmap.addresses import prefix_to_bytes
from wgmap.cli.api_client import Client
from wgmap.clock import now
from wgmap.errors import NotFoundError, UnavailableError
from wgmap.identifiers import DEFAULT_TENANT
from wgmap.lisp.messages import NOTIFIES, MapReply
from wgmap_chaos.crowd.members import PORT, Member
from wgmap_chaos.faults.servers import power_off, terminate
from wgmap_chaos.lab import admin, daemons, founding, shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.observation import SERVER_ROLES
from wgmap_chaos.lab.topology import CONTROL_PREFIX, OVERLAY, Engine
from wgmap_chaos.lab.waiting import Deadline
from wgmap_chaos.workloads import client_host
from wgmap_chaos.workloads.lisp import LispClient
from wgmap_chaos.workloads.raw_client import RawTunnel
from wgmap_cluster.admin import backup
from wgmap_cluster.log.etcd.log import SNAPSHOT_BYTES, SNAPSHOT_DIVISOR
from wgmap_cluster.log.raft.directory import SNAPSHOT_NAME
from wgmap_cluster.state import commands
from wgmap_cluster.state.rows import POLICY_CHUNK_BYTES, Cluster, Peer, PolicyPiece, Row, pack
from wgmap_cluster.stream.messages import SOCKET_NAME, Attach, Call, Returned, connect

TENANTS = 100_000
FIRST = "ms1"
SECOND = "ms2"
STEP_TIMEOUT_S = 900.0  # It only ends a step that is stuck.
POLL_S = 0.25
LOOKUP_PERIOD_S = 0.02
LOOKUP_TIMEOUT_S = 1.0
OFFLINE_AFTER_S = 3600  # The hosts are silent, and are to stay online all the same.
FILLER_BATCH = 16  # commands of 16 KB each, between two pauses
FILLER_PAUSE_S = 0.02
LOOKING_TENANT = 1
LOOKING_HOST = Member(0)


class Counts(NamedTuple):
    """The numbers of rows that a server's status shows."""

    peers: int
    mappings: int


class Lookups(NamedTuple):
    """The outcome of a series of lookups."""

    latencies_ms: list[float]  # of those with an authoritative and correct answer
    failures: int


def measure(engine: Engine, run: Run) -> Iterator[Sample]:
    """Run all steps on one engine. Raises LabError if a check fails."""
    tenants = run.size(int(os.environ.get(TENANTS_VARIABLE, TENANTS)), short=10)
    with run.lab(servers=2, agents=0, engine=engine) as lab:
        life = Life(run, lab, engine, tenants)
        life.prepare()
        steps = {
            "restore": life.restore,
            "restart": life.restart,
            "snapshot": life.snapshot,
            "join": life.join,
            "deletion of a tenant": life.delete_tenant,
            "backup": life.take_backup,
        }
        for name, step in steps.items():
            case = f"{tenants:,} tenants/{name}"
            for metric, value, unit in itertools.chain(step(), life.resources()):
                click.echo(f"{case}: {metric} {value:.1f} {unit}", err=True)
                yield Sample(case, metric, value, unit)
            life.check_no_process_has_ended()


class Figure(NamedTuple):
    """A sample without its case."""

    metric: str
    value: float
    unit: str


class Life:
    """The steps, in their order. Each yields its figures, and raises LabError if a check fails."""

    def __init__(self, run: Run, lab: Lab, engine: Engine, tenants: int) -> None:
        self._run = run
        self._lab = lab
        self._engine = engine
        self._tenants = tenants
        hosts = tenants * len(rows.HOSTS)
        self._expected = Counts(hosts, tenants * sum(map(len, rows.PREFIXES.values())))
        self._netns = create_host(lab)
        self._generated = lab.directory / "generated.backup"

    def prepare(self) -> None:
        """Reduce the lab to one server with an empty cluster, and generate the backup."""
        lab = self._lab
        lab.wgmap("server", "remove", SECOND)
        for name in lab.server_names:
            asyncio.run(power_off(lab, name))
            path = lab.paths.config(name)
            settings = tomllib.loads(path.read_text())
            settings["server"]["offline_after_s"] = OFFLINE_AFTER_S
            path.write_text(tomli_w.dumps(settings))
        if self._engine is Engine.ETCD:
            etcd = lab.etcd
            etcd.stop()
            etcd.extra_flags = ("--auto-compaction-retention=1h",)  # as docs/reference/etcd.md says
            etcd.start()
        lab.start_servers(FIRST)
        write_backup(self._generated, self._tenants)
        self._run.prioritize(lab)

    def restore(self) -> Iterator[Figure]:
        """Restore the generated backup, until the server answers for its tenants."""
        began = now()
        self._wgmap("restore", str(self._generated))
        self._check_counts(FIRST)
        enrolment = LOOKING_HOST.enrolment | {"tenant": rows.tenant_name(LOOKING_TENANT)}
        client_host.enrol(self._lab.server(FIRST), [enrolment])
        self._expected = self._expected._replace(peers=self._expected.peers + 1)
        self._wait_for_lookup(FIRST)
        yield Figure("time", now() - began, "s")

    def restart(self) -> Iterator[Figure]:
        """Stop the only server, and time its start until it answers lookups and operators."""
        asyncio.run(terminate(self._lab, FIRST))
        began = now()
        self._start(FIRST)
        self._wait_for_lookup(FIRST)
        yield Figure("time to the first answer", now() - began, "s")
        self._wait(partial(self._is_serving, FIRST), "the restarted server serves")
        yield Figure("time", now() - began, "s")
        self._check_counts(FIRST)

    def snapshot(self) -> Iterator[Figure]:
        """Fill the log until a snapshot is due, and look up a host until it is written."""
        lost_before = self._count_in_journal(FIRST, "lease expired")
        written = self._log_counters().get("snapshots_written", 0)

        def is_written() -> bool:
            return self._log_counters().get("snapshots_written", 0) > written

        def take() -> float:
            asyncio.run(self._fill_log(lambda: self._is_snapshot_due() or is_written()))
            began = now()
            self._wait(is_written, "a snapshot is written")
            return now() - began

        with ThreadPoolExecutor() as pool, self._looking_host(FIRST) as host:
            self._wait(host.look_up, "a first lookup is answered")
            taking = pool.submit(take)
            lookups = host.keep_looking_up(taking.done)
            yield Figure("time", taking.result(), "s")
        lost = self._count_in_journal(FIRST, "lease expired") - lost_before
        yield Figure("size", self._snapshot_bytes() / 1e6, "MB")
        yield Figure("lookups", len(lookups.latencies_ms), "lookups")
        yield Figure("slowest lookup", max(lookups.latencies_ms, default=0.0), "ms")
        yield Figure("lost leases", lost, "leases")
        if lost or lookups.failures:
            raise LabError(f"a snapshot has cost {lost} leases and {lookups.failures} lookups")

    def join(self) -> Iterator[Figure]:
        """Let a server with an empty disk join, until it votes and answers."""
        lab = self._lab
        server = lab.server(SECOND)
        shutil.rmtree(server.state_dir)
        lost = self._count_in_journal(FIRST, "lease expired")
        began = now()
        invited = self._client(FIRST).change("POST", founding.INVITE_PATH, {"name": SECOND})
        founding.join(server.netns, server.config, invited["invitation"])
        self._start(SECOND)
        self._wait(partial(self._is_serving, SECOND), "the new server serves")
        self._wait_for_lookup(SECOND)
        yield Figure("lost leases", self._count_in_journal(FIRST, "lease expired") - lost, "leases")
        yield Figure("time", now() - began, "s")
        self._check_counts(SECOND)

    def delete_tenant(self) -> Iterator[Figure]:
        """Delete the last tenant with its hosts, and compare the whole state of both servers."""
        name = rows.tenant_name(self._tenants)
        began = now()
        self._wgmap("tenant", "delete", name, "--with-peers", "--yes")
        yield Figure("time", now() - began, "s")
        self._expected = Counts(
            self._expected.peers - len(rows.HOSTS),
            self._expected.mappings - sum(map(len, rows.PREFIXES.values())),
        )
        self._check_digests()
        for server in (FIRST, SECOND):
            self._check_counts(server)
            with suppress(NotFoundError):
                self._client(server).get(f"/v1/tenants/{name}")
                raise LabError(f"{server} still has the tenant {name}")

    def take_backup(self) -> Iterator[Figure]:
        """Take a backup, which the command verifies row by row."""
        began = now()
        saved = self._wgmap("backup", str(self._lab.directory / "taken.backup"))
        yield Figure("time", now() - began, "s")
        yield Figure("size", saved["bytes"] / 1e6, "MB")
        if Counts(saved["peers"], saved["mappings"]) != self._expected:
            raise LabError(f"the backup has {saved}, not {self._expected}")
        self._wait_for_lookup(FIRST)

    def resources(self) -> Iterator[Figure]:
        """Yield each process's peak memory on the server that has used most, and etcd's size."""
        for role in SERVER_ROLES:
            meter = Meter({name: self._lab.pids(name, (role,)) for name in (FIRST, SECOND)})
            yield Figure(f"{role} peak memory", max(map(meter.peak_memory_mb, meter.groups)), "MB")
        if self._engine is Engine.ETCD:
            members = json.loads(self._lab.etcd.ctl("endpoint", "status", "--write-out=json"))
            yield Figure("etcd's database", max(m["Status"]["dbSize"] for m in members) / 1e6, "MB")

    def check_no_process_has_ended(self) -> None:
        """Raise LabError if a supervisor has had to replace a process, as after a watchdog."""
        for name, role in itertools.product((FIRST, SECOND), SERVER_ROLES):
            if self._count_in_journal(name, f"{role} exited"):
                raise LabError(f"the {role} of {name} has ended\n{self._journal_tail(name)}")

    # Operating the servers.

    def _start(self, name: str) -> None:
        daemons.start(self._lab.paths, name, self._lab.netns(name), "wgmap-server")
        self._wait(lambda: len(self._lab.pids(name)) == len(SERVER_ROLES), f"{name} runs")
        self._run.prioritize(pids=self._lab.pids(name))

    def _wgmap(self, *arguments: str) -> Any:
        command = admin.command(self._lab.plan, *arguments, "--json")
        return json.loads(shell.run(command, timeout_s=STEP_TIMEOUT_S))

    def _client(self, name: str) -> Client:
        return Client(self._lab.paths.socket(name))

    async def _fill_log(self, is_enough: Callable[[], bool]) -> None:
        """Upload chunks of policies that never take effect: each replaces the one before.

        They go straight to the replica, because the API would compile each policy.
        """
        status = self._client(FIRST).get("/v1/status")
        index = self._log_counters()["applied_index"]
        link = await connect(self._lab.paths.state(FIRST) / SOCKET_NAME)
        link.send(Attach(index, bytes.fromhex(status["cluster_id"]), is_admin=True))
        try:
            while not is_enough():
                for number in range(FILLER_BATCH):
                    piece = PolicyPiece(
                        DEFAULT_TENANT, os.urandom(32), 0, bytes(POLICY_CHUNK_BYTES)
                    )
                    command = commands.encode(commands.PutPolicyPiece(piece, rows.ORIGIN))
                    await link.drain()
                    link.send(Call(number, "submit", (command, STEP_TIMEOUT_S)))
                pending = FILLER_BATCH
                while pending:
                    pending -= sum(isinstance(reply, Returned) for reply in await link.receive())
                await asyncio.sleep(FILLER_PAUSE_S)
        finally:
            await link.close()

    # Observing them.

    def _wait(self, condition: Callable[[], object], event: str) -> None:
        def holds() -> bool:
            self.check_no_process_has_ended()
            with suppress(UnavailableError):
                return bool(condition())
            return False

        Deadline(STEP_TIMEOUT_S).wait(
            holds, lambda: f"{event}\n{self._journal_tail(FIRST)}", POLL_S
        )

    def _is_serving(self, name: str) -> bool:
        members = self._client(name).get("/v1/servers")["servers"]
        status = self._client(name).get("/v1/status")
        if status["cluster_id"] is None:  # The admin process has no copy of the state yet.
            return False
        servers = status["servers"]
        votes = any(row["name"] == name and row["member"] for row in members)
        return votes and any(row["name"] == name and row["authoritative"] for row in servers)

    def _log_counters(self) -> dict[str, int]:
        counters: dict[str, int] = self._client(FIRST).get("/v1/counters")["log"]
        return counters

    def _is_snapshot_due(self) -> bool:
        if self._engine is Engine.ETCD:
            limit = max(SNAPSHOT_BYTES, self._snapshot_bytes() // SNAPSHOT_DIVISOR)
            return self._log_counters()["log_bytes"] > limit
        return (self._lab.paths.state(FIRST) / f"{SNAPSHOT_NAME}.new").exists()

    def _snapshot_bytes(self) -> int:
        if self._engine is Engine.ETCD:
            return self._log_counters()["snapshot_bytes"]
        return (self._lab.paths.state(FIRST) / SNAPSHOT_NAME).stat().st_size

    def _count_in_journal(self, name: str, text: str) -> int:
        return self._lab.paths.log(name).read_text().count(text)

    def _journal_tail(self, name: str) -> str:
        return shell.tail(self._lab.paths.log(name))

    def _check_counts(self, name: str) -> None:
        status = self._client(name).get("/v1/status")
        counts = Counts(status["peers"], status["mappings"])
        if counts != self._expected:
            raise LabError(f"{name} has {counts}, not {self._expected}")

    def _check_digests(self) -> None:
        """Raise LabError unless both servers have the same digest at the same index."""
        views: list[Any] = []

        def read(name: str) -> Any:
            return self._client(name).get("/v1/digest", timeout_s=STEP_TIMEOUT_S)

        def have_same_index() -> bool:
            with ThreadPoolExecutor() as pool:
                views[:] = pool.map(read, (FIRST, SECOND))
            return len({view["applied_index"] for view in views}) == 1

        self._wait(have_same_index, "both servers compute a digest at the same index")
        if len({view["digest"] for view in views}) != 1:
            raise LabError(f"the servers' states differ: {views}")

    def _wait_for_lookup(self, name: str) -> None:
        def is_answered() -> bool:
            # The tunnel is new each time, because WireGuard would wait 5 s to repeat a handshake.
            with suppress(LabError), self._looking_host(name) as host:  # It may lack its interface.
                return host.look_up()
            return False

        self._wait(is_answered, f"{name} answers a lookup")

    @contextmanager
    def _looking_host(self, name: str) -> Iterator["LookingHost"]:
        server = client_host.server_endpoint(self._lab.server(name))
        with socket_in(self._netns, socket.AF_INET) as udp:
            udp.bind((str(LOOKING_HOST.underlay[0]), PORT))

            def send(datagram: bytes, endpoint: tuple[str, int]) -> None:
                udp.sendto(datagram, endpoint)

            key = LOOKING_HOST.control_key
            yield LookingHost(udp, RawTunnel(key, LOOKING_HOST.control_address, server, send))


class LookingHost:
    """A host with a real control tunnel to one server, which looks up another of its tenant."""

    def __init__(self, udp: socket.socket, tunnel: RawTunnel) -> None:
        self._udp = udp
        self._tunnel = tunnel
        self._lisp = LispClient(LOOKING_HOST.control_address, itertools.count(NOTIFIES), 1)
        self._eid = ip_network(rows.ADDRESSES[1][0]).network_address
        self._data_key = rows.registration(Cluster(), LOOKING_TENANT, 1).data_key

    def look_up(self) -> bool:
        """Return whether one lookup gets the host's data key in time, and with authority."""
        nonce, request = self._lisp.lookup(self._eid, refresh=True, tenant=LOOKING_TENANT)
        self._tunnel.send(request)
        deadline = now() + LOOKUP_TIMEOUT_S
        while select.select([self._udp], [], [], max(0.0, deadline - now()))[0]:
            data = self._tunnel.receive(self._udp.recv(65_535))
            reply = self._lisp.receive(data) if data else None
            if data and isinstance(reply, MapReply) and reply.nonce == nonce:
                return self._data_key in data and reply.records[0].authoritative
        return False

    def keep_looking_up(self, is_done: Callable[[], bool]) -> Lookups:
        """Send one lookup after the other until ``is_done``."""
        latencies_ms = []
        failures = 0
        while not is_done():
            began = now()
            if self.look_up():
                latencies_ms.append(1e3 * (now() - began))
            else:
                failures += 1
            time.sleep(LOOKUP_PERIOD_S)
        return Lookups(latencies_ms, failures)


def write_backup(path: Path, tenants: int) -> None:
    """Write the backup of a lost cluster with these tenants, whose hosts have no control keys."""
    overlay = tuple(map(prefix_to_bytes, OVERLAY))
    cluster = Cluster(os.urandom(16), prefix_to_bytes(CONTROL_PREFIX), overlay)
    tables: dict[type, list[Row]] = {kind: [] for kind in backup.KEPT}
    for row in rows.rows(cluster, tenants):
        tables[type(row)].append(replace(row, control_key=b"") if isinstance(row, Peer) else row)
    head = backup.Head(cluster.id, str(CONTROL_PREFIX), 1, rows.ORIGIN.wall, FIRST, ())
    body = map(backup.Rows, pack(itertools.chain(*tables.values()), backup.ROWS_BYTES))
    with path.open("wb") as file:
        file.writelines(backup.encode_file(itertools.chain([head], body)))
