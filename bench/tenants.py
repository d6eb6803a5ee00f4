"""Tenants on one shared gateway: their cost, failovers, and the restart of a worker and a server.

This is a case of the benchmark ``devices``. One pair with one server grows through three sizes. A
tenant's cost is the growth of the holder's cost between the first two, divided by the added
tenants. The largest size then meets the faults. The variable WGMAP_BENCH_TENANTS sets another one.

The case ``workers`` kills workers of three sizes on a smaller pair, for their ratios in one run.

Each tenant has an exit and an enrolled device. Only every DEVICE_SPACING-th device runs, because
a lab's two cores must also carry both machines. The API is asked about all tenants.
"""

import asyncio
import json
import os
import re
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil

from bench.runner import TENANTS_VARIABLE, Run
from bench.samples import Sample, Target
from bench.support.usage import cpu_s
from wgmap.cli.api_client import Client
from wgmap.clock import now
from wgmap.protocol.shared_gateways import SEATS
from wgmap.wg.keys import PrivateKey
from wgmap_agent.shared_gateway.placement import DEFAULT_TENANTS_PER_WORKER, MAX_TENANTS_PER_WORKER
from wgmap_chaos.faults import processes, servers
from wgmap_chaos.lab.inotify import raised_inotify_limit
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.shared_gateway import BARE_HOSTS, NAME, Machine, SharedGateway
from wgmap_chaos.lab.topology import OVERLAY, PUBLIC
from wgmap_chaos.lab.waiting import Deadline, until_true
from wgmap_chaos.workloads.flow import FLOW_PORT, Flow
from wgmap_cluster.config import ControlSection

SIZES = 10, 110, 250
# One machine has workers of each size. The first machine's last worker is left with 20 tenants.
WORKER_SIZES = 25, MAX_TENANTS_PER_WORKER
WORKERS_TENANTS = 120
GROWTH_STEP = 8  # tenants. Beside other load, two cores cannot start all at once on both machines.
DEVICE_SPACING = 5
SERVER = "ms1"
WIREGUARD = "wireguard-go"
INTERFACES = 3  # of WireGuard, for a tenant on one machine
CONCURRENT_REQUESTS = 4
SETTLE_S = 5.0
BASELINE_S = 20.0
IDLE_S = 120.0  # long enough for a handshake, which WireGuard repeats every 120 s
MOVES = 2  # there and back
PACKETS_PER_S = 4.0  # of each running device, during the faults
SUSPENSIONS = 2
SILENCE_S = 2.0  # without an echo; then a device is cut off
POLL_S = 0.25
SLOW_POLL_S = 1.0
TIMEOUT_S = 600.0  # It only ends a step that is stuck.
# The fields of /proc/meminfo that the kernel cannot reclaim. VmallocUsed has the threads' stacks.
KERNEL_MEMORY = "SUnreclaim", "PageTables", "Percpu", "VmallocUsed", "Shmem"
TARGETS = [
    # WireGuard's keepalives alone are five datagrams a minute, but they reach no responder.
    Target.at_most("tenants/idle", "messages of a tenant", 6),
    Target.at_most("tenants/idle", "processor time of a tenant", 0.5),
    Target.at_most("tenants/idle", "memory of a tenant", 4),
    Target.at_most("tenants/move", "processor time for a tenant", 30),
    Target.at_most("tenants/worker", "lost", 0),
    Target.at_most("tenants/server", "lost", 0),
    Target.at_most("tenants/suspension", "time", 2),
    Target(
        f"workers/{DEFAULT_TENANTS_PER_WORKER}", f"workers/{MAX_TENANTS_PER_WORKER}", "time", 0.25
    ),
]


class Cost(NamedTuple):
    """The resources that the idle holder uses, and what both machines send to the server."""

    tenants: int
    memory_mb: float  # unshared (USS), without wireguard-go
    wireguard_mb: float
    kernel_mb: float  # half of the whole lab's growth since it had no tenants
    cpu_ms_per_s: float  # without wireguard-go
    wireguard_ms_per_s: float
    datagrams_per_minute: float  # on the underlay, so with WireGuard's handshakes and keepalives
    messages_per_minute: float  # inside the control tunnels


class CpuMeter:
    """Measures the CPU time of a machine's processes since its creation, also of new processes."""

    def __init__(self, machine: Machine, program: str = "") -> None:
        """Start measuring all processes, or only those of one program."""
        self._machine = machine
        self._program = program
        self._before = self._read()

    def used_s(self) -> float:
        """Return the seconds used so far. A process that was killed meanwhile does not count."""
        return sum(used - self._before.get(pid, 0.0) for pid, used in self._read().items())

    def _read(self) -> dict[int, float]:
        readings = _each_process(self._machine, cpu_s)
        return {pid: used for pid, program, used in readings if self._program in ("", program)}


def measure(run: Run) -> Iterator[Sample]:
    """Grow one pair in steps, and measure each. Raises LabError if a step is stuck."""
    largest = int(os.environ.get(TENANTS_VARIABLE, run.size(SIZES[-1], short=7)))
    first = min(SIZES[0], largest // 3)
    second = min(SIZES[1], largest)
    with (
        raised_inotify_limit(largest * (len(SEATS) * INTERFACES + 1)),
        Lab(servers=1, agents=0, hosts=BARE_HOSTS) as lab,
    ):
        pair = Pair(run, lab)
        pair.grow(first)
        baseline = pair.measure_cost(run.size(BASELINE_S, short=1.0))
        yield from pair.measure_growth(second)
        yield from compare(baseline, pair.measure_cost(run.size(IDLE_S, short=1.0)))
        for _ in range(MOVES):
            yield from pair.move_address()
        pair.grow(largest)
        yield from pair.measure_largest(run.size(BASELINE_S, short=1.0))
        for fault in (pair.kill_worker, pair.reboot_server, pair.unplug_holder, pair.suspend):
            yield from asyncio.run(fault())


def measure_workers(run: Run) -> Iterator[Sample]:
    """Kill workers of three sizes, each on the holder. A sample's case is the worker's tenants."""
    tenants = run.size(WORKERS_TENANTS, short=5)
    with (
        raised_inotify_limit(tenants * (len(SEATS) * INTERFACES + 1)),
        Lab(servers=1, agents=0, hosts=BARE_HOSTS) as lab,
    ):
        pair = Pair(run, lab)
        pair.set_worker_sizes(run.size(WORKER_SIZES, short=(3, 4)))
        for size in (*range(GROWTH_STEP, tenants, GROWTH_STEP), tenants):
            pair.prioritize()
            pair.grow(size)
        yield from pair.measure_worker(0)
        yield from pair.measure_worker(tenants - 1)
        list(pair.move_address())
        yield from pair.measure_worker(0)


def compare(before: Cost, after: Cost) -> Iterator[Sample]:
    """Yield the cost of each tenant that was added between two measurements."""
    added = after.tenants - before.tenants

    def growth(field: str) -> float:
        return float(getattr(after, field) - getattr(before, field)) / added

    sample = partial(Sample, "idle")
    yield sample("tenants before", before.tenants, "")
    yield sample("tenants", after.tenants, "")
    yield sample("memory of a tenant", growth("memory_mb"), "MB")
    yield sample("memory of its wireguard-go", growth("wireguard_mb"), "MB")
    yield sample("memory of the kernel for it", growth("kernel_mb"), "MB")
    yield sample("processor time of a tenant", growth("cpu_ms_per_s"), "ms/s")
    yield sample("processor time of its wireguard-go", growth("wireguard_ms_per_s"), "ms/s")
    # The baseline is too short for rare datagrams, and a machine sends none of its own.
    yield sample("datagrams of a tenant", after.datagrams_per_minute / after.tenants, "1/min")
    yield sample("messages of a tenant", after.messages_per_minute / after.tenants, "1/min")


class Pair:
    """A lab's shared gateway, and the steps of the benchmark. Methods raise WgmapError."""

    def __init__(self, run: Run, lab: Lab) -> None:
        self._run = run
        self._lab = lab
        self._api = Client(lab.paths.socket(SERVER))
        self._settle_s = run.size(SETTLE_S, short=1.0)
        self._tenants: list[str] = []
        self._gateway = SharedGateway(lab)
        self._gateway.set_up()
        self._holder, self._standby = self._gateway.machines
        self._start_counting()
        self._empty_kernel_mb = _kernel_mb()
        self._growth_s = 0.0

    def prioritize(self) -> None:
        """Put the server and the present processes of both machines above other work."""
        pids = [pid for machine in self._gateway.machines for pid in machine.pids()]
        self._run.prioritize(self._lab, pids)

    def set_worker_sizes(self, sizes: tuple[int, int]) -> None:
        """Restart the two supervisors, each with its ``tenants_per_worker``."""
        for machine, size in zip(self._gateway.machines, sizes, strict=True):
            machine.stop()
            machine.config.write_text(f"tenants_per_worker = {size}\n{machine.config.read_text()}")
            machine.start()

    # Growth

    def grow(self, size: int) -> None:
        """Add tenants up to a number, and wait until all are served and their devices connected."""
        started_at = now()
        numbers = range(len(self._tenants), size)
        self._tenants += [f"tenant{number}" for number in numbers]
        self._api.change("PATCH", f"/v1/gateways/{NAME}", {"max_tenants": size})
        with ThreadPoolExecutor(CONCURRENT_REQUESTS) as pool:
            list(pool.map(self._add_tenant, self._tenants[numbers.start :]))
        for number in numbers:
            if number % DEVICE_SPACING == 0:
                tenant = self._tenants[number]
                self._gateway.phones[tenant] = self._gateway.add_device(tenant, "--exit")
        self._wait_until_served()
        self._growth_s += now() - started_at
        asyncio.run(self._wait_for_devices())

    def measure_growth(self, size: int) -> Iterator[Sample]:
        """Grow, and yield the holder's CPU time for the first start of a tenant."""
        added = size - len(self._tenants)
        meter = CpuMeter(self._holder)
        self.grow(size)
        yield Sample("start", "processor time for a tenant", 1e3 * meter.used_s() / added, "ms")

    def _add_tenant(self, name: str) -> None:
        """Add a tenant with a device that never connects, which places it on the gateway."""
        api = Client(self._lab.paths.socket(SERVER))
        networks = {"overlay": [str(OVERLAY[0])], "pool": [f"{OVERLAY[0][0]}/24"]}
        api.change("POST", "/v1/tenants", {"name": name, "gateway_exit": True, **networks})
        key = str(PrivateKey.generate().public)
        api.change("POST", "/v1/devices", {"name": "spare", "tenant": name, "key": key})

    # Idle cost

    def measure_cost(self, seconds: float) -> Cost:
        """Watch the idle pair for a time."""
        time.sleep(self._settle_s)
        meter = CpuMeter(self._holder)
        wireguard_meter = CpuMeter(self._holder, WIREGUARD)
        counts_before = self._read_counts()
        started_at = now()
        time.sleep(seconds)
        counts = self._read_counts()
        elapsed_s = now() - started_at
        used_s = meter.used_s()
        wireguard_s = wireguard_meter.used_s()
        per_minute = {
            name: 60 * (counts[name] - counts_before[name]) / elapsed_s for name in counts
        }
        memory_mb, wireguard_mb = _memory_mb(self._holder)
        return Cost(
            tenants=len(self._tenants),
            memory_mb=memory_mb,
            wireguard_mb=wireguard_mb,
            kernel_mb=(_kernel_mb() - self._empty_kernel_mb) / len(SEATS),
            cpu_ms_per_s=1e3 * (used_s - wireguard_s) / elapsed_s,
            wireguard_ms_per_s=1e3 * wireguard_s / elapsed_s,
            datagrams_per_minute=per_minute["datagrams"],
            messages_per_minute=per_minute["messages"],
        )

    def measure_largest(self, seconds: float) -> Iterator[Sample]:
        """Yield the size of the pair, the time for its growth, and the holder's whole cost."""
        cost = self.measure_cost(seconds)
        sample = partial(Sample, "largest")
        yield sample("tenants", cost.tenants, "")
        yield sample("running devices", len(self._gateway.phones), "")
        yield sample("time to add all", self._growth_s, "s")
        yield sample("memory", cost.memory_mb, "MB")
        yield sample("memory of wireguard-go", cost.wireguard_mb, "MB")
        yield sample("memory of the kernel", cost.kernel_mb, "MB")
        yield sample("load", cost.cpu_ms_per_s + cost.wireguard_ms_per_s, "ms/s")

    def _start_counting(self) -> None:
        server = self._lab.server(SERVER)
        to_server = f'iifname "{server.underlay_port}" udp dport {ControlSection().port}'
        rules = f"""table inet bench {{
            counter datagrams {{ }}
            counter messages {{ }}
            chain count {{
                type filter hook prerouting priority raw
                {to_server} counter name datagrams
                iifname "{server.control_interface}" counter name messages
            }}
        }}"""
        self._lab.run(server.netns, "nft", rules)

    def _read_counts(self) -> dict[str, int]:
        argv = "nft", "--json", "list", "counters", "table", "inet", "bench"
        items = json.loads(self._lab.run(self._lab.netns(SERVER), *argv))["nftables"]
        counters = (item["counter"] for item in items if "counter" in item)
        return {counter["name"]: counter["packets"] for counter in counters}

    # Faults

    def move_address(self) -> Iterator[Sample]:
        """Fail over between two working machines, and yield the CPU time of the busier one."""
        meters = [CpuMeter(machine) for machine in self._gateway.machines]
        moved_at = self._fail_over()
        self._wait_for_holder()
        yield Sample("move", "time", now() - moved_at, "s")
        time.sleep(self._settle_s)  # The work goes on after the claims, with the calls to devices.
        used_s = max(meter.used_s() for meter in meters)
        yield Sample("move", "processor time for a tenant", 1e3 * used_s / len(self._tenants), "ms")

    def measure_worker(self, number: int) -> Iterator[Sample]:
        """Yield the memory and the restart of the holder's worker that has the nth tenant."""
        self.prioritize()
        time.sleep(self._settle_s)
        workers = self._holder.workers()
        pid = workers[self._tenants[number]]
        size = list(workers.values()).count(pid)
        memory_mb = psutil.Process(pid).memory_full_info().uss / 1e6
        yield Sample(str(size), "memory for a tenant", memory_mb / size, "MB")
        for sample in asyncio.run(self.kill_worker(number)):
            yield sample._replace(case=str(size))

    async def kill_worker(self, number: int = 0) -> list[Sample]:
        """Kill the holder's worker of the nth tenant, and wait until its agents are registered."""
        holder = self._holder
        workers = holder.workers()
        pid = workers[self._tenants[number]]
        tenants = [tenant for tenant, each in workers.items() if each == pid]
        assert pid is not None, "the worker runs"

        def find_worker() -> int | None:
            return holder.workers()[self._tenants[number]]

        async with self._traffic() as flows:
            await processes.kill([pid])
            killed_at = now()
            await asyncio.to_thread(
                self._wait, lambda: find_worker() not in {None, pid}, "a worker"
            )
            successor = find_worker()
            assert successor is not None, "the new worker runs"
            self._run.prioritize(pids=[successor])
            for tenant in tenants:
                await asyncio.to_thread(
                    self._wait, partial(holder.is_registered, tenant), f"{tenant} is back"
                )
            restart_s = now() - killed_at
            used_s = cpu_s(psutil.Process(successor))
            await asyncio.to_thread(self._wait_until_served)
        return [
            Sample("worker", "tenants", len(tenants), ""),
            Sample("worker", "time", restart_s, "s"),
            Sample("worker", "processor time for a tenant", 1e3 * used_s / len(tenants), "ms"),
            *_losses("worker", flows),
        ]

    async def reboot_server(self) -> list[Sample]:
        """Reboot the server, and wait until every member has a control tunnel to it again."""
        server = self._lab.server(SERVER)

        def are_all_back() -> bool:
            argv = "wg", "show", server.control_interface, "latest-handshakes"
            times = self._lab.run(server.netns, *argv).split()[1::2]
            return len(times) - times.count("0") == len(SEATS) * len(self._tenants)

        async with self._traffic() as flows:
            await servers.power_off(self._lab, SERVER)
            booted_at = now()
            await asyncio.to_thread(self._lab.start_servers, SERVER)
            await asyncio.to_thread(self._wait, are_all_back, "all members return", SLOW_POLL_S)
            return_s = now() - booted_at
            await asyncio.to_thread(self._wait_until_served)
        return [Sample("server", "time", return_s, "s"), *_losses("server", flows)]

    async def unplug_holder(self) -> list[Sample]:
        """Unplug the holder, and time the failover from the move of the address."""
        holder = self._holder
        async with self._traffic() as flows:
            holder.namespace.ip("link", "set", holder.host.port.host, "down")
            moved_at = await asyncio.to_thread(self._fail_over)
            await asyncio.to_thread(self._wait_for_holder)
            claimed_s = now() - moved_at
            resumed_at = await _first_echoes(flows, moved_at)
        return [
            Sample("failover", "time", claimed_s, "s"),
            Sample("failover", "time until all devices have replies", resumed_at - moved_at, "s"),
        ]

    async def suspend(self) -> list[Sample]:
        """Suspend devices that keep sending, and time their last packet from the request."""
        samples = []
        for tenant, phone in list(self._gateway.phones.items())[-SUSPENSIONS:]:
            async with Flow(phone.netns, self._gateway.internet.netns, PUBLIC[0]) as flow:
                await _first_echoes([flow], now())
                asked_at = now()
                path = f"/v1/peers/{phone.name}/suspend?tenant={tenant}"
                await asyncio.to_thread(self._api.change, "POST", path)
                await until_true(partial(_is_silent, flow), f"{phone.name} is cut off")
            samples.append(Sample("suspension", "time", _last_arrival(flow) - asked_at, "s"))
        return samples

    def _fail_over(self) -> float:
        """Move the address to the standby, and return the time at which the move began."""
        self._holder, self._standby = self._standby, self._holder
        moved_at = now()
        self._gateway.move_address(self._holder)
        return moved_at

    # Waiting

    @asynccontextmanager
    async def _traffic(self) -> AsyncIterator[list[Flow]]:
        """Let all running devices exchange packets with "the Internet" during the block."""
        await self._wait_for_devices()
        async with self._flows() as flows:
            yield flows

    async def _wait_for_devices(self) -> None:
        async with self._flows() as flows:
            await _first_echoes(flows, now())

    @asynccontextmanager
    async def _flows(self) -> AsyncIterator[list[Flow]]:
        far = self._gateway.internet.netns
        flows = [
            Flow(phone.netns, far, PUBLIC[0], rate=PACKETS_PER_S, port=port)
            for port, phone in enumerate(self._gateway.phones.values(), FLOW_PORT)
        ]
        async with AsyncExitStack() as stack:
            yield [await stack.enter_async_context(flow) for flow in flows]

    def _wait_until_served(self) -> None:
        """Wait until both machines say that they serve every tenant, and so does the API."""
        served = dict.fromkeys(self._tenants, "")

        def are_served() -> bool:
            if any(machine.problems() != served for machine in self._gateway.machines):
                return False
            slots = self._api.get(f"/v1/gateways/{NAME}")["slots"]
            return all((slot["state"], slot["problem"]) == ("served", None) for slot in slots)

        self._wait(are_served, "all tenants are served", SLOW_POLL_S)

    def _wait_for_holder(self) -> None:
        wanted = dict.fromkeys(self._tenants, self._holder.seat)
        self._wait(lambda: self._gateway.holders(SERVER) == wanted, "the API names the new holder")

    def _wait(self, condition: Callable[[], bool], event: str, poll_s: float = POLL_S) -> None:
        Deadline(TIMEOUT_S).wait(condition, lambda: f"{event}\n{self._gateway.describe()}", poll_s)


async def _first_echoes(flows: list[Flow], since: float) -> float:
    """Wait until each flow has an echo of a packet sent after ``since``; return the last's time."""

    def first_echo(flow: Flow) -> float:
        record = flow.record
        return min(
            (at for number, at in record.returned.items() if record.sent[number] > since),
            default=0.0,
        )

    await until_true(lambda: all(map(first_echo, flows)), "all devices have replies", TIMEOUT_S)
    return max(map(first_echo, flows))


def _losses(case: str, flows: list[Flow]) -> Iterator[Sample]:
    yield Sample(case, "sent", sum(len(flow.record.sent) for flow in flows), "packets")
    yield Sample(case, "lost", sum(len(flow.record.lost) for flow in flows), "packets")


def _last_arrival(flow: Flow) -> float:
    return max(flow.record.echoed.values())


def _is_silent(flow: Flow) -> bool:
    return flow.record.sent[-1] > _last_arrival(flow) + SILENCE_S


def _each_process(
    machine: Machine, read: Callable[[psutil.Process], float]
) -> Iterator[tuple[int, str, float]]:
    """Yield the ID, the program and a reading of each process of a machine that still runs."""
    for pid in machine.pids():
        with suppress(psutil.NoSuchProcess, OSError):
            process = psutil.Process(pid)
            yield pid, process.name(), read(process)


def _memory_mb(machine: Machine) -> tuple[float, float]:
    """Return the unshared memory (USS) of a machine without wireguard-go, and of wireguard-go."""
    sizes = list(_each_process(machine, lambda process: process.memory_full_info().uss / 1e6))
    wireguard_mb = sum(size for _, program, size in sizes if program == WIREGUARD)
    return sum(size for _, _, size in sizes) - wireguard_mb, wireguard_mb


def _kernel_mb() -> float:
    kibibytes = dict(re.findall(r"(\w+): +(\d+)", Path("/proc/meminfo").read_text()))
    return sum(1024 * int(kibibytes[field]) for field in KERNEL_MEMORY) / 1e6
