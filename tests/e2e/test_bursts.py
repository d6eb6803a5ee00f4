"""A burst of packets to a new destination, and a scan of 10,000 unknown destinations."""

import asyncio
import socket
import struct
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from support.lab import Lab
from support.lanes import drill
from support.waiting import wait_until
from wgmap_agent.host.control_client import request
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.workloads.flow import Flow

pytestmark = [pytest.mark.netns, pytest.mark.slow]

SCANNED = 10_000
PORT = 9000
GROWTH_KB = 16 * 1024  # Pending lookups and the negative cache are bounded.
_NUMBER = struct.Struct("!I")
_SO_SNDBUFFORCE = 32
_SO_RCVBUFFORCE = 33


def counters(agent: AgentEntry) -> dict[str, int]:
    values: dict[str, int] = request(agent.socket, {"op": "status"})["counters"]
    return values


def burst(lab: Lab, source: AgentEntry, target: AgentEntry, count: int, family: int) -> None:
    """Send ``count`` packets at once, and wait until all have arrived."""
    kind = (socket.AF_INET, socket.AF_INET6)[family]
    destination = (str(target.eids[family]), PORT)
    with socket_in(target.netns, kind) as receiver, socket_in(source.netns, kind) as sender:
        receiver.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 4 << 20)
        sender.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, 4 << 20)
        receiver.bind(destination)
        for number in range(count):
            sender.sendto(_NUMBER.pack(number) + bytes(1000), destination)
        arrived = set[int]()

        def all_came() -> bool:
            with suppress(BlockingIOError):
                while True:
                    arrived.add(*_NUMBER.unpack(receiver.recv(2000)[: _NUMBER.size]))
            return arrived == set(range(count))

        def describe() -> str:
            return f"packets {sorted(set(range(count)) - arrived)} arrive; {counters(source)}"

        wait_until(all_came, describe)


@pytest.mark.guarantee
@pytest.mark.parametrize(("delay_ms", "family"), [(0, 0), (20, 1), *drill((0, 1), (20, 0))])
def test_a_hundred_packets_at_once_all_arrive(lab: Lab, delay_ms: int, family: int) -> None:
    source, target = lab.file.agents[:2]
    # A busy machine drops a datagram now and then, and its copy comes later. That they come once
    # and in order is shown in simulated time (tests/sim/agent/test_first_contact.py).
    with lab.underlay(delay_ms=delay_ms):
        lab.forget(source, target)
        burst(lab, source, target, 100, family)


def memory_kb(pid: int | None) -> int:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmRSS"))


def scan(source: AgentEntry) -> None:
    with socket_in(source.netns, socket.AF_INET) as sender:
        for number in range(SCANNED):
            address = f"10.66.{200 + number // 250}.{number % 250}"
            sender.sendto(b"scan", (address, PORT))


def is_at_rest(agent: AgentEntry) -> bool:
    """Return whether an agent has drained its TUN, and has no pending lookup.

    Pending lookups alone are not enough: fast servers answer them all while the scan is still being
    read.
    """
    first = counters(agent)
    second = counters(agent)
    taken = ("lookup_sent", "lookup_limit_reached")
    is_reading = any(first.get(name) != second.get(name) for name in taken)
    return not (is_reading or second["now.lookups_pending"])


@pytest.mark.guarantee
async def test_an_address_scan_disturbs_neither_flows_nor_other_agents_first_contacts(
    lab: Lab,
) -> None:
    """The scanner's flow and other agents' first contacts work, and memory stays bounded."""
    scanner, other, third, fourth = lab.file.agents
    lab.forget(third, fourth)
    assert lab.ping(scanner, other) is not None
    pids = [scanner.pids["agent"], *(server.pids["responder"] for server in lab.file.servers)]
    before = [memory_kb(pid) for pid in pids]
    known = counters(scanner)
    async with Flow(scanner.netns, other.netns, other.eids[0]) as flow:
        scanning = asyncio.create_task(asyncio.to_thread(scan, scanner))
        contact = await asyncio.to_thread(lab.ping, third, fourth)
        await scanning
        await asyncio.to_thread(wait_until, partial(is_at_rest, scanner), "the scan is over")
    assert flow.record.lost == []
    assert contact is not None
    for pid, was in zip(pids, before, strict=True):
        assert memory_kb(pid) - was < GROWTH_KB
    scanned = counters(scanner)
    asked = scanned["lookup_sent"] - known.get("lookup_sent", 0)
    assert asked <= SCANNED
    repeated = scanned.get("lookup_retried", 0) - known.get("lookup_retried", 0)
    assert repeated <= 10 * asked  # Retries back off if a busy server does not answer.
    assert await asyncio.to_thread(lab.ping, scanner, third) is not None, counters(scanner)
