"""Tenants on one shared gateway, each with a connected device: their idle cost, and a failover.

This is a case of the benchmark ``devices``. A tenant's cost is the growth of the holder's cost
between two sizes, divided by the added tenants. It covers all processes of that machine, and leaves
out the kernel's memory and threads.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import NamedTuple

import psutil

from bench.runner import Run
from bench.samples import Sample, Target
from bench.support.usage import cpu_s
from wgmap.clock import now
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.ping import REPLY, ping
from wgmap_chaos.lab.shared_gateway import BARE_HOSTS, Machine, SharedGateway
from wgmap_chaos.lab.topology import OVERLAY

SIZES = 1, 10, 30
GATEWAY_ADDRESS = OVERLAY[0][-255]  # the first one in each tenant's pool of devices
SETTLE_S = 3.0
IDLE_S = 20.0
PING_OPTIONS = "-c1", "-i0.1", "-w120"  # until the first reply
TARGETS = [
    Target(f"tenants/{SIZES[-1]}", f"tenants/{SIZES[1]}", metric, max_ratio=1.3)
    for metric in ("memory of a tenant", "processor time of a tenant")
]


class Cost(NamedTuple):
    """The idle active gateway's CPU and memory use, and the idle cores that the lab leaves."""

    tenants: int
    memory_mb: float
    cpu_ms_per_s: float
    idle_cores: float


def measure(run: Run) -> Iterator[Sample]:
    """Add tenants in steps, measure the active gateway after each, and then fail over."""
    first, *sizes = run.size(SIZES, short=(1, 2, 3))
    with Lab(servers=1, agents=0, hosts=BARE_HOSTS) as lab:
        gateway = SharedGateway(lab)
        gateway.set_up()
        grow(gateway, first)
        before = measure_cost(gateway, run)
        for size in sizes:
            grow(gateway, size)
            after = measure_cost(gateway, run)
            yield from compare(before, after)
            before = after
        yield Sample(str(before.tenants), "failover of all", fail_over(gateway), "s")


def grow(gateway: SharedGateway, size: int) -> None:
    """Add tenants up to a number, and wait until all their devices are connected."""
    for number in range(len(gateway.phones), size):
        gateway.add_tenant(f"tenant{number}")
    gateway.wait_until_serving(*gateway.phones)
    wait_for_replies(gateway)


def wait_for_replies(gateway: SharedGateway) -> None:
    """Let all devices ping their gateways at once, until each has a reply. Raises LabError."""
    with ExitStack() as stack:
        outputs = {
            tenant: stack.enter_context(ping(phone.netns, str(GATEWAY_ADDRESS), *PING_OPTIONS))
            for tenant, phone in gateway.phones.items()
        }
        for tenant, lines in outputs.items():
            if not any(map(REPLY.search, lines)):
                raise LabError(f"the device of {tenant} gets no reply\n{gateway.describe()}")


def measure_cost(gateway: SharedGateway, run: Run) -> Cost:
    """Measure the idle active gateway's CPU time and unshared memory (USS)."""
    time.sleep(SETTLE_S)
    processes = list(daemons_of(gateway.machines[0]))
    started_at = now()
    cpu_before_s = sum(map(cpu_s, processes))
    idle = psutil.cpu_times_percent(interval=run.size(IDLE_S, short=2.0), percpu=True)
    used_s = sum(map(cpu_s, processes)) - cpu_before_s
    return Cost(
        tenants=len(gateway.phones),
        cpu_ms_per_s=1e3 * used_s / (now() - started_at),
        memory_mb=sum(process.memory_full_info().uss for process in processes) / 1e6,
        idle_cores=sum(core.idle for core in idle) / 100,
    )


def daemons_of(machine: Machine) -> Iterator[psutil.Process]:
    """Yield the processes of a machine and its tenants, except for short-lived ones."""
    for namespace in (machine.namespace, *map(machine.namespace_of, machine.problems())):
        for pid in namespace.pids():
            with suppress(psutil.NoSuchProcess):
                process = psutil.Process(pid)
                if process.name() not in {"ip", "nft"}:
                    yield process


def compare(before: Cost, after: Cost) -> Iterator[Sample]:
    """Yield the cost of each tenant that was added between two measurements."""
    case = str(after.tenants)
    added = after.tenants - before.tenants
    cpu_ms_per_s = after.cpu_ms_per_s - before.cpu_ms_per_s
    yield Sample(case, "memory of a tenant", (after.memory_mb - before.memory_mb) / added, "MB")
    yield Sample(case, "processor time of a tenant", cpu_ms_per_s / added, "ms/s")
    yield Sample(case, "idle", after.idle_cores, "cores")


def fail_over(gateway: SharedGateway) -> float:
    """Unplug the active gateway; return the seconds from the address move to the last reply."""
    holder, standby = gateway.machines
    holder.namespace.ip("link", "set", holder.host.port.host, "down")
    moved_at = now()
    gateway.move_address(standby)
    wait_for_replies(gateway)
    return now() - moved_at
