"""Generated sections of hand-written pages, between ``<!-- NAME -->`` and ``<!-- /NAME -->``."""

import math
import re
import sys
from collections.abc import Callable, Collection, Iterable
from functools import partial
from pathlib import Path
from statistics import median

from wgmap.protocol.checks import PAGE_PEERS
from wgmap.protocol.devices import DEVICE_PORT
from wgmap.protocol.shared_gateways import FIRST_PORT, LAST_PORT, SLOTS
from wgmap.wg import kernel
from wgmap.wg.userspace import MAX_PEERS
from wgmap_agent.config import DataSection
from wgmap_agent.core.settings import Settings
from wgmap_agent.gateway.core import MAX_DEVICES
from wgmap_cluster.config import ETCD_PORT, ControlSection, MeshSection
from wgmap_cluster.runtime.rate_limit import TENANT_SHARE
from wgmap_cluster.setup.api_setup import PORT as API_PORT
from wgmap_cluster.state.capacity import (
    MAX_TENANTS,
    MAX_TENANTS_ON_ETCD,
    MAX_TOKENS,
)
from wgmap_cluster.state.commands import MAX_SERVERS
from wgmap_cluster.state.events import MAX_EVENTS
from wgmap_cluster.state.invitations import MAX_KEYS
from wgmap_cluster.state.prefixes import MAX_PREFIXES
from wgmap_cluster.state.quota import TENANT_BYTES, TENANT_PEERS
from wgmap_cluster.tls.connections import MAX_ADMITTED

ROOT = Path(__file__).resolve().parent.parent
sys.path.append(str(ROOT))  # The package bench is not installed.

from bench import sizing, unit_costs  # noqa: E402
from bench.commands.requests import LIST as LONGEST_LIST  # noqa: E402
from bench.lookups.batches import WORK  # noqa: E402
from bench.samples import (  # noqa: E402
    KERNEL_BACKEND,
    RESULTS,
    NotPublishedError,
    group,
    read_csv,
    read_published,
)
from bench.tenants import TARGETS as PAIR_TARGETS  # noqa: E402

SIZING = "docs/deploy/requirements.md#hardware-sizing-for-map-servers"
NAMED_COMMANDS = ("status", "tenant set", "peer show", "peer set", "device add", "policy why")
SLOW_COMMAND_MS = 50  # Any other command has a row only beyond this.
WORST_ATTACKS = 5
SIZED_FLEETS = (10_000, 65_000, 200_000, 500_000, sizing.MILLION)  # besides those that have run


def table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    """Return a Markdown table; pipe characters in cells are escaped."""
    lines = [head, tuple("---" for _ in head), *rows]
    escaped = ([cell.replace("|", "\\|") for cell in row] for row in lines)
    return "".join("| " + " | ".join(row) + " |\n" for row in escaped)


class _Results:
    """A benchmark's published samples for the cases with a prefix, which is cut off their names."""

    def __init__(self, benchmark: str, prefix: str = "", top_cases: Collection[str] = ()) -> None:
        """``top_cases`` selects among the benchmark's cases; by default all count."""
        published = read_published(benchmark)
        if top_cases:
            published = [record for record in published if record.top_case in top_cases]
        self._records = [record for record in published if record.sample.case.startswith(prefix)]
        if not self._records:
            raise NotPublishedError(benchmark)
        self._prefix = prefix
        self._series = group(self._records)
        self.cases = list(dict.fromkeys(case.removeprefix(prefix) for case, _ in self._series))
        self.groups = list(dict.fromkeys(case.partition("/")[0] for case in self.cases))

    @property
    def backend(self) -> str:
        """The WireGuard implementation on which the samples were measured."""
        is_kernel = self._records[0].origin.machine.endswith(KERNEL_BACKEND)
        return KERNEL_BACKEND if is_kernel else "wireguard-go"

    def values(self, case: str, metric: str) -> list[float]:
        return self._series[self._prefix + case, metric]

    def median(self, case: str, metric: str) -> float:
        return median(self.values(case, metric))

    def total(self, case: str, suffix: str) -> float:
        """Return the sum of the medians of a case's metrics whose names end with ``suffix``."""
        metrics = (metric for each, metric in self._series if each == self._prefix + case)
        return sum(self.median(case, metric) for metric in metrics if metric.endswith(suffix))


def _machines() -> str:
    records = (record for path in sorted(RESULTS.glob("*.csv")) for record in read_csv(path))
    machines = dict.fromkeys(record.origin.machine for record in records)
    return f"Measured on {' and on '.join(machines)}.\n"


def _first_reply(prefix: str, baseline_system: str = "by hand") -> str:
    results = _Results("first_reply", prefix)
    rows = []
    for delay in results.groups:
        baseline = results.median(f"{delay}/{baseline_system}", "first reply")
        for case in results.cases:
            if case.startswith(f"{delay}/"):
                values = results.values(case, "first reply")
                answered = [value for value in values if math.isfinite(value)]
                typical = f"{median(answered):.1f} ms"
                ratio = f"{median(answered) / baseline:.2f}"
                worst = f"{max(answered):,.1f} ms"
                lost = f"{len(values) - len(answered)} of {len(values)}"
                rows.append((*case.split("/"), typical, ratio, worst, lost))
    return table(("one-way delay", "system", "median", "ratio", "worst", "lost"), rows)


def _loss() -> str:
    results = _Results("loss", "waits/")
    metrics = ("median", "99th percentile", "worst")
    rows = (
        (event, *(f"{results.median(event, metric):,.0f} ms" for metric in metrics))
        for event in results.cases
    )
    return table(("case", *metrics), rows)


def _nat_pairs() -> str:
    results = _Results("first_reply", "nat/")
    kinds = list(dict.fromkeys(case.partition(" to ")[0] for case in results.cases))

    def cell(case: str) -> str:
        suffix = ", relay" if any(results.values(case, "relayed")) else ""
        return f"{results.median(case, 'first reply'):.0f} ms{suffix}"

    rows = ((source, *(cell(f"{source} to {target}") for target in kinds)) for source in kinds)
    return table(("from", *(f"to {kind}" for kind in kinds)), rows)


def _failures() -> str:
    results = _Results("failover", "pauses/")
    services = ("lookups", "authoritative lookups", "registrations")
    rows = []
    for case in results.cases:
        pauses = (max(results.values(case, f"pause in {service}")) for service in services)
        rows.append((case, *(f"{pause:,.0f} ms" for pause in pauses)))
    return table(("killed", *services), rows)


def _moves() -> str:
    results = _Results("roaming", "moves/")
    rows = []
    for scenario in results.groups:
        pauses = results.values(f"{scenario}/wgmap", "pause")
        rows.append((scenario, f"{median(pauses):.2f} s", f"{max(pauses):.2f} s"))
    return table(("scenario", "median", "worst"), rows)


def _nat_changes() -> str:
    results = _Results("roaming", "nat/")
    peers = list(dict.fromkeys(case.partition("/")[2] for case in results.cases))
    rows = []
    for change in results.groups:
        pauses = (results.median(f"{change}/{peer}", "pause") for peer in peers)
        rows.append((change, *(f"{pause:.2f} s" for pause in pauses)))
    return table(("change", *(f"peer: {peer}" for peer in peers)), rows)


def _lookups() -> str:
    results = _Results("lookups", "rate/with keys/")
    rows = []
    for size in results.groups:
        ours = results.median(f"{size}/wgmap", "answers")
        in_c = results.median(f"{size}/C", "answers")
        mappings = size.removesuffix(" mappings")
        rows.append((mappings, f"{ours:,.0f}", f"{in_c:,.0f}", f"{ours / in_c:.2f}"))
    return table(("mappings", "wgmap", "C", "ratio"), rows)


def _contacts() -> str:
    results = _Results("lookups", "contacts/")
    baseline = results.median(results.cases[0], "processor time")
    rows = []
    for case in results.cases:
        time_us = results.median(case, "processor time")
        rows.append((case, f"{time_us:,.0f} µs", f"{time_us / baseline:.2f}"))
    return table(("a contact among", "median", "ratio"), rows)


def _messages() -> str:
    cases = unit_costs.NO_POLICY, unit_costs.POLICY
    loads = [unit_costs.counts(case, unit_costs.HOUR) for case in cases]
    sent = sorted({kind for load in loads for kind in unit_costs.messages_in(load)})
    titles = {kind: kind for kind in sent} | {
        "probe": "NAT probe that is answered",
        "all": "**all that reach a responder**",
        "quiet probe": "quiet NAT probe",
        "handshake": "WireGuard handshake",
        "keepalive": "WireGuard keepalive",
    }
    rows = (
        (title, *(f"{load.get(kind, 0):,.1f}" for load in loads)) for kind, title in titles.items()
    )
    return table(("in an hour", *cases), rows)


def _failover_messages() -> str:
    results = _Results("messages")
    cases = unit_costs.NO_POLICY, unit_costs.POLICY
    periods = unit_costs.MEAN_MINUTE, unit_costs.BUSIEST_MINUTE, unit_costs.RETURN_MINUTE
    rows = (
        (period, *(f"{results.median(f'{case}/{period}', 'all'):.2f}" for case in cases))
        for period in periods
    )
    return table(("messages at one server", *cases), rows)


def _batches() -> str:
    results = _Results("lookups", "batches/")
    rows = []
    for kind in results.groups:
        time_us = results.median(f"{kind}/{unit_costs.CURRENT}", "processor time")
        title = "an agent's busiest minute after a death" if kind == WORK else kind
        rows.append((title, f"{time_us:,.0f} µs"))
    return table(("one", "CPU time"), rows)


def _move_costs() -> str:
    results = _Results("lookups", "moves/")
    rows = ((role, f"{results.median(role, 'processor time'):,.0f} µs") for role in results.cases)
    return table(("a move in the", "median"), rows)


def _million() -> str:
    results = _Results("lookups", "million/")
    [case] = results.cases
    figures = (
        ("messages in a second", "offered", "{:,.0f}"),
        ("unanswered", "unanswered", "{:.3f} %"),
        ("median wait", "median latency", "{:,.1f} ms"),
        ("99th percentile", "99th percentile", "{:,.1f} ms"),
        ("the responder's CPU load", "load", "{:.0f} % of a core"),
        ("its memory with only the tables", "memory of the tables", "{:,.0f} MB"),
        ("with all subscriptions and cached records", "memory", "{:,.0f} MB"),
    )
    values = ((title, results.median(case, metric), form) for title, metric, form in figures)
    rows = (
        (title, form.format(value) if math.isfinite(value) else "no answer")
        for title, value, form in values
    )
    return table((f"with {case}", "result"), rows)


def _hostile() -> str:
    results = _Results("hostile")

    def ratio(attack: str, metric: str = "99th percentile") -> float:
        attacked = results.median(f"{attack}/attacked", metric)
        return attacked / results.median(f"{attack}/quiet", metric)

    peace, *attacks = results.groups
    rows = []
    for attack in (peace, *sorted(attacks, key=ratio)[-WORST_ATTACKS:]):
        cells = []
        for metric in ("median latency", "99th percentile"):
            latency = results.median(f"{attack}/attacked", metric)
            cells += [f"{latency:,.0f} µs", f"{ratio(attack, metric):.2f}"]
        lost = results.median(f"{attack}/attacked", "lost")
        load = results.median(f"{attack}/attacked", "extra processor load")
        rows.append((attack, *cells, f"{lost:.0f}", f"{load:+.1f} %"))
    head = ("the hostile peer sends", "median", "ratio", "99 %", "ratio", "lost", "CPU load")
    return table(head, rows)


def _growth() -> str:
    results = _Results("growth", top_cases=("revocation", "replica", "servers"))
    comparisons = (
        (
            "a second revocation reaches a subscriber",
            "revocation/{:,} peers",
            "second revocation",
            1000,
            100_000,
        ),
        (
            "longest stall of the replica's event loop",
            "replica/all/{:,} peers",
            "longest stop",
            10_000,
            100_000,
        ),
        (
            "work of a responder for an agent and an hour",
            "servers/{} servers",
            "work of a responder",
            3,
            6,
        ),
    )
    rows = []
    for title, case, metric, small, large in comparisons:
        before, after = (results.median(case.format(size), metric) for size in (small, large))
        sizes = f"{small:,} and {case.rpartition('/')[2].format(large)}"
        rows.append((title, sizes, f"{before:.3g} ms", f"{after:.3g} ms", f"{after / before:.2f}"))
    return table(("cost", "with", "first", "second", "ratio"), rows)


def _presence() -> str:
    results = _Results("growth", "presence/")
    [case] = results.cases
    parts = {
        "reading": "reading the dump, every 24 s",
        "reporting": "reporting to the leader, in 24 s",
        "judging": "judging three servers' reports, in 24 s",
        "full sync": "comparing the dump with the tables, and saving the endpoints",
    }
    rows = [(title, f"{results.median(case, part):.2f} µs a host") for part, title in parts.items()]
    rows.append(("all of these", f"{results.median(case, 'load'):.2f} of a core"))
    memory = f"{results.median(case, 'memory'):,.0f} bytes a host"
    rows.append(("memory for the interface's peers, their endpoints and a dump", memory))
    return table((f"the leader's replica with {case}", "cost"), rows)


def _fleet_pages() -> str:
    results = _Results("fleet_pages", "pages/")
    sizes = ("1,000 peers", "100,000 peers")
    rows = []
    for query in results.groups:
        small, large = (results.median(f"{query}/{size}", "page") for size in sizes)
        rows.append((query, f"{small:.1f} ms", f"{large:.1f} ms", f"{large / small:.2f}"))
    return table(("query", *sizes, "ratio"), rows)


def _commands() -> str:
    results = _Results("commands", "requests/")
    sizes = ("100 peers", "50,000 peers")
    timed = [name for name in results.groups if name != LONGEST_LIST]
    costs = {name: [results.median(f"{name}/{each}", "server") for each in sizes] for name in timed}
    shown = [name for name in timed if name in NAMED_COMMANDS or costs[name][1] > SLOW_COMMAND_MS]
    others = [name for name in timed if name not in shown]
    rows = [(name, *(f"{each:.0f} ms" for each in costs[name])) for name in shown]
    worst = (max(costs[name][column] for name in others) for column in range(len(sizes)))
    rows.append((f"the other {len(others)}, at most", *(f"{each:.0f} ms" for each in worst)))
    memory = (f"{results.median(f'{LONGEST_LIST}/{each}', 'memory'):.0f} MB" for each in sizes)
    return table(("command or route", *sizes), [*rows, (LONGEST_LIST, *memory)])


def _locks() -> str:
    results = _Results("locks")
    delays = results.values("delay/20 ms", "first reply")
    rows = [
        (
            "from an unlock to the first reply",
            f"{median(delays):.0f} ms, at worst {max(delays):.0f} ms",
        )
    ]
    for case in results.cases:
        kind, _, name = case.partition("/")
        if kind == "unlocks":
            rows.append(
                (f"CPU time of an unlock, {name}", f"{results.median(case, 'CPU for each'):.1f} ms")
            )
        elif kind == "packets":
            rows.append((f"round trip, {name}", f"{results.median(case, 'round trip'):.0f} µs"))
    return table(("measure", "result"), rows)


def _command_starts() -> str:
    results = _Results("commands", "starts/")
    rows = (
        (f"`wgmap {name}`", f"{results.median(f'{name}/{unit_costs.CURRENT}', 'client'):.0f} ms")
        for name in results.groups
    )
    return table(("command", "CPU time"), rows)


def _bulk_commands() -> str:
    results = _Results("commands", top_cases=("imports", "renewal"))
    rows = []
    for case in results.cases:
        name, _, size = case.partition("/")[2].partition("/")
        metric, unit = ("memory", "MB") if "--json" in name else ("CPU for each", "ms for each")
        rows.append((name, size or "1,000 devices", f"{results.median(case, metric):.3g} {unit}"))
    return table(("command", "size", "cost"), rows)


def _customers() -> str:
    results = _Results("customers", "answers/")
    timed = ("status", "first page", "page of tenants", "page by free addresses", "metrics")
    rows = (
        (
            case,
            *(f"{results.median(case, metric):.1f} ms" for metric in timed),
            f"{results.median(case, 'lines of metrics'):,.0f}",
        )
        for case in results.cases
    )
    return table(("cluster", *timed, "lines of metrics"), rows)


def _customers_memory() -> str:
    results = _Results("customers", "memory/")
    metric = "memory of a tenant"
    cases = (case for case in results.cases if case != "limit")
    rows = ((case, f"{results.median(case, metric):.0f} KB") for case in cases)
    return table(("when", metric), rows)


def _agent_footprint() -> str:
    results = _Results("agent_scale", "tunnels/active/")
    rows = []
    for size in results.cases:
        cells = []
        for suffix, form in ((" memory", "{:,.0f} MB"), (" load", "{:.1f} % of a core")):
            own = results.median(size, f"agent{suffix}")
            cells += [form.format(own), form.format(results.total(size, suffix))]
        rows.append((size, *cells))
    total = f"with {results.backend}"
    return table(("active tunnels", "the agent's memory", total, "its CPU load", total), rows)


def _policy() -> str:
    results = _Results("policy")
    comparisons = (
        ("first reply from a new peer, without delay", "first reply", "first reply", "{:.1f} ms"),
        ("TCP throughput", "throughput", "throughput", "{:,.0f} Mbit/s"),
        ("CPU time of a lookup, 10,000 rules", "lookups", "processor time", "{:.1f} µs"),
    )
    rows = []
    for title, case, metric, form in comparisons:
        plain = results.median(f"{case}/without", metric)
        guarded = results.median(f"{case}/with", metric)
        rows.append((title, form.format(plain), form.format(guarded), f"{guarded / plain:.2f}"))
    return table(("measure", "without a policy", "with one", "ratio"), rows)


def _policy_change() -> str:
    results = _Results("policy", "change/20,000 pairs/")
    rows = []
    for case in results.cases:
        durations = results.values(case, "change")
        rows.append((case, f"{median(durations):.2f} s", f"{max(durations):.2f} s"))
    return table(("policy", "median", "worst"), rows)


def _engines() -> str:
    results = _Results("engines")
    embedded, etcd = (
        1e6 / results.median(f"registrations/{engine}", "time per registration")
        for engine in ("embedded", "etcd")
    )
    timeout, pause = (
        results.median(f"election/{case}", "pause in registrations")
        for case in ("election timeout", "leader killed")
    )
    rows = (
        (
            "committed registrations, 64 in flight",
            f"{etcd:,.0f} a second",
            f"embedded: {embedded:,.0f}",
            f"{etcd / embedded:.2f}",
        ),
        (
            "pause of writes when etcd's leader is killed",
            f"{pause:,.0f} ms",
            f"election timeout: {timeout:,.0f} ms",
            f"{pause / timeout:.2f}",
        ),
    )
    return table(("measure", "on etcd", "compared with", "ratio"), rows)


def _large_cluster() -> str:
    results = _Results("large_cluster")
    size = f"{sizing.TENANTS_IN_LARGE_RUN:,} tenants"
    figures = (
        ("restore a backup into a new cluster", "restore", "time", "s"),
        (
            "restart the only server, until it answers lookups",
            "restart",
            "time to the first answer",
            "s",
        ),
        ("the same, until it also answers operators", "restart", "time", "s"),
        ("write a snapshot", "snapshot", "time", "s"),
        ("its size", "snapshot", "size", "MB"),
        ("the slowest lookup meanwhile", "snapshot", "slowest lookup", "ms"),
        ("leases lost meanwhile", "snapshot", "lost leases", ""),
        ("a second server joins", "join", "time", "s"),
        ("delete a tenant", "deletion of a tenant", "time", "s"),
        ("take a backup", "backup", "time", "s"),
        ("its size", "backup", "size", "MB"),
    )
    rows = []
    for title, step, metric, unit in figures:
        values = (results.median(f"{engine}/{size}/{step}", metric) for engine in results.groups)
        rows.append((title, *(f"{value:,.0f} {unit}".strip() for value in values)))
    for role in sizing.SERVER_PROCESSES:
        peaks_gb = (sizing.peak_memory_gb(engine, role) for engine in results.groups)
        rows.append((f"peak memory, {role} process", *(f"{peak:.2f} GB" for peak in peaks_gb)))
    database_mb = results.median(f"etcd/{size}/backup", "etcd's database")
    cells = (f"{database_mb:,.0f} MB" if engine == "etcd" else "" for engine in results.groups)
    rows.append(("etcd's database at the end", *cells))
    return table((f"with {size}", *results.groups), rows)


def _tenant_sizing() -> str:
    rows = []
    for tenants in (20_000, sizing.TENANTS_IN_LARGE_RUN, MAX_TENANTS):
        in_use_gb, to_buy_gb = sizing.memory_for_tenants(tenants)
        engines = "both" if tenants <= MAX_TENANTS_ON_ETCD else "only the embedded log"
        basis = "measured" if tenants == sizing.TENANTS_IN_LARGE_RUN else "**computed**"
        further = f"{sizing.memory_for_further_responder(tenants):.1f} GB"
        memory = f"{in_use_gb:.1f} GB", f"{to_buy_gb} GB", further
        rows.append((f"{tenants:,}", *memory, engines, basis))
    memory_head = "peak memory for the data", "to buy", "more for each further responder (computed)"
    return table(("tenants with two hosts each", *memory_head, "engines", "basis"), rows)


def _devices() -> str:
    results = _Results("devices", top_cases=("first reply", "flood", "failover"))
    rows = []
    for case in results.cases:
        kind, *parts = case.split("/")
        if kind == "first reply" and parts[1] == "just in time":
            reply_ms = results.median(case, "first reply")
            ratio = reply_ms / results.median(f"{kind}/{parts[0]}/by hand", "first reply")
            rows.append((f"first reply, {parts[0]}", f"{reply_ms:.0f} ms, ratio {ratio:.2f}"))
        elif case == "flood/flooded":
            rate, lost, sent = (results.median(case, m) for m in ("initiations", "lost", "sent"))
            rows.append(
                (f"{rate:,.0f} forged initiations a second", f"{lost:.0f} of {sent:,.0f} lost")
            )
        elif kind == "failover":
            pauses = results.values(case, "first reply")
            text = f"{median(pauses):,.0f} ms, at worst {max(pauses):,.0f} ms"
            rows.append((f"failover, {parts[0]} one way, {parts[1]}", text))
    return table(("measure", "result"), rows)


def _workers() -> str:
    results = _Results("devices", "workers/")
    sizes = sorted(results.cases, key=int)
    largest_s = results.median(sizes[-1], "time")
    rows = (
        (
            size,
            f"{results.median(size, 'time'):.1f} s",
            f"{results.median(size, 'time') / largest_s:.2f}",
            f"{results.median(size, 'lost'):,.0f}",
            f"{results.median(size, 'memory for a tenant'):.1f} MB",
        )
        for size in sizes
    )
    columns = "tenants of the worker", "back after", "ratio", "packets lost", "memory for a tenant"
    return table(columns, rows)


def _tenants() -> str:
    results = _Results("devices", "tenants/")
    targets = {(target.case, target.metric): target.always_met_up_to for target in PAIR_TARGETS}

    def row(title: str, step: str, metric: str, form: str) -> tuple[str, str, str]:
        limit = targets.get((f"tenants/{step}", metric))
        target = "" if limit is None else re.sub("{.*}", f"{limit:g}", form)
        return title, form.format(results.median(step, metric)), target

    def count(step: str, metric: str = "tenants") -> str:
        return f"{results.median(step, metric):,.0f}"

    def losses(step: str) -> tuple[str, str, str]:
        return row(f"packets lost meanwhile, of {count(step, 'sent')}", step, "lost", "{:.0f}")

    further = f"each further tenant from {count('idle', 'tenants before')} to {count('idle')}"
    largest = f"{count('largest')} tenants"
    devices = f"all {count('largest', 'running devices')} running devices"
    cpu = "processor time for a tenant"
    rows = (
        row(f"memory of {further}", "idle", "memory of a tenant", "{:.1f} MB"),
        row("its share of the kernel's memory", "idle", "memory of the kernel for it", "{:.1f} MB"),
        row("the memory of its wireguard-go", "idle", "memory of its wireguard-go", "{:.1f} MB"),
        row("its idle CPU time", "idle", "processor time of a tenant", "{:.2f} ms/s"),
        row(
            "the idle CPU time of its wireguard-go",
            "idle",
            "processor time of its wireguard-go",
            "{:.2f} ms/s",
        ),
        row("CPU time of its first start", "start", cpu, "{:,.0f} ms"),
        row(
            "an idle tenant's datagrams that reach the responder",
            "idle",
            "messages of a tenant",
            "{:.1f} a minute",
        ),
        row(
            "with WireGuard's keepalives and handshakes",
            "idle",
            "datagrams of a tenant",
            "{:.1f} a minute",
        ),
        row(f"CPU time of a tenant's failover, with {count('idle')}", "move", cpu, "{:.0f} ms"),
        row("the API shows their new holders after", "move", "time", "{:.1f} s"),
        row(f"adding {largest}, until all are served", "largest", "time to add all", "{:.0f} s"),
        row(f"a killed worker's {count('worker')} tenants are back", "worker", "time", "{:.0f} s"),
        losses("worker"),
        row(f"the server reboots, until {largest} are back", "server", "time", "{:.0f} s"),
        losses("server"),
        row(f"failover of {largest}, as the API shows it", "failover", "time", "{:.1f} s"),
        row(
            f"until {devices} have replies",
            "failover",
            "time until all devices have replies",
            "{:.1f} s",
        ),
        row("a suspended device is cut off", "suspension", "time", "{:.2f} s"),
    )
    return table(("measure", "result", "target"), rows)


def _throughput(prefix: str) -> str:
    results = _Results("throughput", prefix)
    rows = ((case, f"{results.median(case, 'throughput'):.0f} Mbit/s") for case in results.cases)
    return table(("tunnel", "median"), rows)


def _headline() -> str:
    def ratio(case: str, system: str = "wgmap") -> float:
        replies = _Results("first_reply", f"{case}/20 ms/")
        return replies.median(system, "first reply") / replies.median("by hand", "first reply")

    idle_ratio = ratio("known peer/by name")
    dormant_ratio = ratio("known peer/by address", "wgmap, dormant")
    pauses = _Results("failover", "pauses/")
    victims = ("a follower", "the leader")
    pause_ms = max(max(pauses.values(victim, "pause in lookups")) for victim in victims)
    agents = sizing.largest_fleet()
    cores, memory_gb = sizing.advise(agents).machine
    move_s = _Results("roaming", "moves/").median("both move at once/wgmap", "pause")
    rows = (
        (
            "median time from a name to a new peer's first reply",
            f"**{ratio('name'):.2f} times** that of DNS and WireGuard configured by hand",
        ),
        (
            "median time from an address to a new peer's first reply",
            f"**{ratio('strangers'):.2f} times** that of WireGuard configured by hand",
        ),
        (
            "from a name to a known peer, after up to 15 minutes of silence",
            f"**{idle_ratio:.2f} times** that of DNS and WireGuard configured by hand",
        ),
        (
            "from an address to a known peer, after up to a day of silence",
            f"**{dormant_ratio:.2f} times** that of WireGuard configured by hand",
        ),
        ("longest pause in lookups when a server is killed", f"**{pause_ms:,.0f} ms**"),
        (
            "median pause in a flow when both ends change their address at once",
            f"**{move_s:.2f} s**",
        ),
        (
            "largest sizes that have run, each on its own and without delay",
            f"**{sizing.TENANTS_IN_LARGE_RUN:,} tenants** in a cluster;"
            f" **{sizing.measured_pair().tenants:,}** on a pair of gateways",
        ),
        (
            f"agents of three servers while one is down, [computed]({SIZING}) from unit costs",
            f"**{agents:,}**, with {cores} cores and {memory_gb} GB each",
        ),
    )
    head = f"[measured](docs/internals/benchmarks.md) with {pauses.backend}, at 20 ms one-way delay"
    return table((head, ""), rows)


def _paper() -> str:
    def compare(benchmark: str, case: str, baseline: str, metric: str, form: str) -> str:
        """Return the median of a case, and that of a baseline with the same parent."""
        parent, _, name = case.rpartition("/")
        results = _Results(benchmark, f"{parent}/")
        value = results.median(name, metric)
        other = results.median(baseline, metric)
        medians = f"{name}: {form.format(value)}; {baseline}: {form.format(other)}"
        return f"{medians}; ratio {value / other:.2f}"

    rates = _Results("lookups", "rate/")

    def request_us(case: str) -> float:
        return 1e6 / rates.median(f"{case} mappings/wgmap", "answers")

    small_us = request_us("with keys/1,000")
    large_us = request_us("with keys/1,000,000")
    keyless_us = request_us("without keys/1,000")
    # WireGuard by hand is no baseline here: it does not recover while the benchmark watches.
    moves = _Results("roaming", "handover/one side moves while it sends/")
    handover_ms = 1e3 * moves.median("wgmap", "pause")
    rows = (
        (
            "5: the first reply",
            "about 1 ms more than OOR",
            compare("first_reply", "new peer/0 ms/wgmap", "by hand", "first reply", "{:.1f} ms"),
            "`first_reply`, `new peer`",
        ),
        (
            "7: fetching a peer",
            "with its installation, about 1.5 ms more than OOR; gRPC takes twice as long",
            compare("lookups", "protocols/0 ms/gRPC", "LISP", "latency", "{:.1f} ms"),
            "`lookups`, `protocols`: only the lookup",
        ),
        (
            "8: the server's time for a request",
            "the same for tables of any size; the key adds 40 µs",
            f"{small_us:.0f} µs among 1,000 mappings ({keyless_us:.0f} µs without keys),"
            f" and {large_us:.0f} µs among 1,000,000",
            "`lookups`, `rate`",
        ),
        (
            "9: handover",
            "a pause almost ten times shorter than OOR's",
            f"{handover_ms:.0f} ms between two packets that are normally 10 ms apart",
            "`roaming`, `handover`",
        ),
        (
            "11: throughput",
            "UDP falls off from about 900 Mbit/s, as with IPsec; with OOR from 800",
            compare("throughput", "direct/wgmap", "by hand", "throughput", "{:.0f} Mbit/s"),
            f"`throughput`, `direct`: TCP on {_Results('throughput').backend}",
        ),
    )
    return table(("figure", "the paper", "our medians", "benchmark and case"), rows)


def _advised_sizes() -> dict[int, sizing.Needs]:
    """Return the needs of each of three servers, by fleet size."""
    sizes = sorted({*sizing.measured_fleets(), *SIZED_FLEETS})
    return {agents: sizing.advise(agents) for agents in sizes}


def _sizing() -> str:
    rows = []
    for agents, needs in _advised_sizes().items():
        cores, memory_gb = needs.machine
        basis = "has run, at one server" if agents in sizing.measured_fleets() else "**computed**"
        if agents > sizing.largest_fleet():
            basis += ", and needs faster cores"
        rows.append(
            (
                f"{agents:,}",
                f"{sizing.SERVERS}, with {cores} cores and {memory_gb} GB each",
                str(needs.responders),
                f"{needs.process_cores:.1f}",
                f"{needs.wireguard_cores:.1f}",
                f"{needs.memory_gb:.1f} GB",
                f"{needs.outgoing_mbit_per_s:.1f} Mbit/s",
                f"{math.ceil(needs.return_s / 60)} min",
                basis,
            )
        )
    head = (
        "agents",
        "servers to buy",
        "responders",
        "cores in use by wgmap",
        "by WireGuard",
        "memory in use",
        "outgoing traffic",
        "time to re-register all agents",
        "this size",
    )
    return table(head, rows)


def _responder_load() -> str:
    rows = []
    for agents, advised in _advised_sizes().items():
        estimate = partial(sizing.estimate, agents, advised.responders)
        phases = estimate(sizing.Phase.NORMAL), estimate(), estimate(has_policy=True)
        loads = (f"{100 * needs.responder_share:.0f} %" for needs in phases)
        rows.append((f"{agents:,}", str(advised.responders), *loads))
    phases_head = ("all servers up", "one server down", "the same, if all tenants have a policy")
    return table(("agents", "responders", *phases_head), rows)


def _further_peer() -> str:
    time_us, size = sizing.further_peer()
    return (
        f"Each further peer of an agent costs a responder at most {time_us:.0f} µs in each check,"
        f" and {size:.0f} bytes. A check lists {PAGE_PEERS} peers in a page, and each further page"
        " is another message.\n"
    )


def _responders() -> str:
    results = _Results("responders", "batches/")
    rows = []
    for case in results.cases:
        kind, responders = case.split("/")
        cells = []
        for metric in ("time of the busiest", "time of all"):
            time_us = results.median(case, metric)
            cells += [f"{time_us:,.0f} µs", f"{time_us / results.median(f'{kind}/1', metric):.2f}"]
        rows.append((kind, responders, *cells))
    return table(("one", "responders", "the busiest", "ratio", "all", "ratio"), rows)


def _first_limit() -> str:
    limits = [
        (MAX_PEERS, "wireguard-go holds no more peers", "use the kernel's WireGuard"),
        (kernel.MAX_PEERS, "the kernel's WireGuard holds no more peers", "add a cluster"),
        (sizing.replica_limit(), "the replica's core is full", "add a cluster"),
    ]
    for responders in sizing.RESPONDER_COUNTS:
        agents = sizing.responder_limit(responders)
        limit = f"with `responders = {responders}`, the busiest is full while a server is down"
        is_most = responders == max(sizing.RESPONDER_COUNTS)
        limits.append((agents, limit, "add servers or a cluster" if is_most else "add responders"))
    rows = (
        (f"{agents:,}", limit, remedy)
        for agents, limit, remedy in sorted(limits)
        if agents <= kernel.MAX_PEERS
    )
    return table(("agents (computed)", "limit", "remedy"), rows)


def _idle_tenants() -> str:
    rows = []
    for tenants in (1_000, SLOTS, 4 * SLOTS):
        agents, datagrams_per_s, share = sizing.idle_tenant_load(tenants)
        rows.append(
            (f"{tenants:,}", f"{agents:,}", f"{datagrams_per_s:,.0f}", f"{100 * share:.0f} %")
        )
    load = "datagrams a second at each server", "load of a single responder"
    return table(("idle tenants on all pairs (computed)", "count as agents", *load), rows)


def _pair_size() -> str:
    def row(needs: sizing.PairNeeds, basis: str) -> tuple[str, ...]:
        memory = f"{needs.memory_gb:.1f} GB", f"{needs.wireguard_go_gb:.1f} GB"
        times = (
            f"{needs.failover_s:.1f} s",
            f"{needs.start_s / 60:.0f} min",
            f"{needs.worker_restart_s:.0f} s",
        )
        return f"{needs.tenants:,}", *memory, f"{needs.idle_cores:.2f}", *times, basis

    computed = f"**computed**, for {sizing.PAIR_CORES} cores"
    rows = (
        row(sizing.measured_pair(), "measured, in a lab"),
        row(sizing.estimate_pair(SLOTS), computed),
    )
    use = "memory in use", "more with wireguard-go", "CPU cores in use"
    times = "failover of all", "start of all", "restart of a worker"
    return table(("idle tenants", *use, *times, "basis"), rows)


def _busy_fleets() -> str:
    results = _Results("server_scale", "sizing/")
    own = "load without WireGuard"
    rows = []
    for agents in sizing.measured_fleets():
        case = f"{agents:,} agents/measured"
        measured = results.median(case, own)
        computed = results.median(f"{agents:,} agents/computed", own)
        rows.append(
            (
                f"{agents:,}",
                f"{results.median(case, 'messages'):,.0f}",
                f"{measured:.1f} %",
                f"{computed:.1f} %",
                f"{measured / computed:.2f}",
                f"{results.total(case, ' load'):.0f} %",
                f"{results.total(case, ' memory'):,.0f} MB",
            )
        )
    loads = "load of a core", "computed", "ratio", f"with {results.backend}"
    return table(("agents", "messages a second", *loads, "memory of all"), rows)


def _overload() -> str:
    results = _Results("overload", "load/")
    steps = [case for case in results.cases if case.endswith(" times")]
    best = 1e3 / results.median("best", "time per completed operation")
    metrics = ("offered", "messages", "registrations", "contacts", "contacts within a second")
    rows = []
    for step in steps:
        rates = (f"{results.median(step, metric):,.0f}" for metric in metrics)
        rows.append((step, *rates, f"{results.median(step, 'completed') / best:.2f}"))
    return table(("load", *metrics, "part of the best rate"), rows)


def _ports() -> str:
    rows = (
        (f"UDP {DataSection().port}", "hosts", "other hosts", "`data.port`"),
        (f"UDP {MeshSection().port}", "map servers, except on etcd", "each other", "`mesh.port`"),
        (f"UDP {ControlSection().port}", "map servers", "all hosts", "`control.port`"),
        (f"UDP {DEVICE_PORT}", "members of a gateway", "devices", "`wgmap group set --port`"),
        (f"UDP {FIRST_PORT} to {LAST_PORT}", "shared gateways", "devices and hosts", "fixed"),
        ("TCP 443", "map servers, if set", "hosts without UDP", "`control.tls_port`"),
        (
            f"TCP {API_PORT}",
            "map servers, if the API is open",
            "shared gateways, the web UI and API clients",
            "`wgmap-server open-api`",
        ),
        (f"TCP {ETCD_PORT}", "members of etcd, if used", "map servers", "`etcd.endpoints`"),
    )
    return table(("port", "open on", "for", "setting"), rows)


def _limits() -> str:
    control = ControlSection()
    rows = (
        ("map servers", f"{MAX_SERVERS}", "fixed"),
        ("tenants", f"{MAX_TENANTS:,}", "fixed"),
        ("tenants on etcd", f"{MAX_TENANTS_ON_ETCD:,}", "fixed, for etcd's default quota"),
        ("peers of a tenant", f"{TENANT_PEERS:,}", "`--max-peers`; `default` has no limit"),
        ("memory for a tenant's data", f"{TENANT_BYTES // 10**6} MB", "`--max-bytes`; likewise"),
        ("tokens", f"{MAX_TOKENS:,}", "fixed"),
        ("tunnels of all invitations", f"{MAX_KEYS:,}", "fixed; `wgmap status` warns before"),
        ("hosts and invitations, with wireguard-go on a server", f"{MAX_PEERS:,}", "likewise"),
        ("events that the cluster's feed replays", f"{MAX_EVENTS:,}", "fixed"),
        ("prefixes of a peer", f"{MAX_PREFIXES}", "fixed"),
        ("tunnels of a host at a time", f"{Settings().max_tunnels:,}", "fixed"),
        ("devices of a gateway at a time", f"{MAX_DEVICES:,}", "fixed"),
        # The pool and the gateway's address are two of a group's prefixes.
        (
            "[sites](../customers/stock-routers.md#limits) of a gateway",
            f"{MAX_PREFIXES - 2}",
            "fixed",
        ),
        (
            "tenants of a shared gateway",
            f"{SLOTS:,}",
            "`--max-tenants`; see [the sizing](../customers/shared-gateways.md#size)",
        ),
        ("hosts without UDP", f"{MAX_ADMITTED:,}", "fixed; each host connects to every server"),
        ("of those, of one tenant", f"{MAX_ADMITTED // TENANT_SHARE:,}", "fixed"),
        ("relayed traffic of a host", f"{control.relay_rate} MB/s", "`control.relay_rate`"),
        (
            "relayed traffic of a tenant",
            f"{control.relay_total / TENANT_SHARE} MB/s",
            "a quarter of `control.relay_total`",
        ),
        ("relayed traffic of a server", f"{control.relay_total} MB/s", "`control.relay_total`"),
    )
    return table(("resource", "at most", "setting"), rows)


def _decisions() -> str:
    lines = []
    for path in sorted((ROOT / "docs/adr").glob("*.md")):
        _, number, title = path.read_text().splitlines()[0].split(maxsplit=2)
        lines.append(f"- [ADR {number.rstrip('.')}](../adr/{path.name}): {title}\n")
    return "".join(lines)


SECTIONS: dict[str, Callable[[], str]] = {
    "machines": _machines,
    "new-peer": partial(_first_reply, "new peer/"),
    "strangers": partial(_first_reply, "strangers/"),
    "by-name": partial(_first_reply, "name/"),
    "signed": partial(_first_reply, "signed/", "unsigned"),
    "known-peer": partial(_first_reply, "known peer/by address/"),
    "known-peer-by-name": partial(_first_reply, "known peer/by name/"),
    "loss": _loss,
    "nat-pairs": _nat_pairs,
    "failures": _failures,
    "moves": _moves,
    "nat-changes": _nat_changes,
    "lookups": _lookups,
    "contacts": _contacts,
    "messages": _messages,
    "failover-messages": _failover_messages,
    "batches": _batches,
    "move-costs": _move_costs,
    "million": _million,
    "hostile": _hostile,
    "growth": _growth,
    "presence": _presence,
    "fleet-pages": _fleet_pages,
    "commands": _commands,
    "locks": _locks,
    "command-starts": _command_starts,
    "bulk-commands": _bulk_commands,
    "customers": _customers,
    "customers-memory": _customers_memory,
    "agent-footprint": _agent_footprint,
    "engines": _engines,
    "large-cluster": _large_cluster,
    "policy": _policy,
    "policy-change": _policy_change,
    "devices": _devices,
    "shared-tenants": _tenants,
    "workers": _workers,
    "throughput": partial(_throughput, "direct/"),
    "relay": partial(_throughput, "relay/"),
    "headline": _headline,
    "paper": _paper,
    "sizing": _sizing,
    "responder-load": _responder_load,
    "responders": _responders,
    "tenant-sizing": _tenant_sizing,
    "first-limit": _first_limit,
    "idle-tenants": _idle_tenants,
    "pair-size": _pair_size,
    "busy-fleets": _busy_fleets,
    "further-peer": _further_peer,
    "overload": _overload,
    "ports": _ports,
    "limits": _limits,
    "decisions": _decisions,
}


def _section(name: str) -> str:
    try:
        return SECTIONS[name]()
    except NotPublishedError as error:
        return f"The benchmark `{error}` has not yet published these figures.\n"


def fill_sections(text: str) -> str:
    """Return a page's text with its generated sections brought up to date."""
    return re.sub(
        rf"(?s)(<!-- ({'|'.join(SECTIONS)}) -->).*?(<!-- /\2 -->)",
        lambda match: f"{match[1]}\n\n{_section(match[2])}\n{match[3]}",
        text,
    )
