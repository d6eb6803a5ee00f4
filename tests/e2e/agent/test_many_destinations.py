"""Fifty new destinations at once: behind one peer, and behind several."""

import asyncio
import ipaddress
import socket
import struct
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.processes.agents import AgentHost
from support.processes.fleet import fleet
from support.waiting import wait_until
from wgmap_chaos.lab.lab import forget

pytestmark = [pytest.mark.netns, pytest.mark.drill]

DESTINATIONS = 50
EACH = 2
PORT = 7878
_NUMBER = struct.Struct("!I")
_SO_RCVBUFFORCE = 33


def behind(agent: AgentHost, family: int, number: int) -> str:
    """Return one of the addresses in the agent's LAN prefix."""
    base = (f"10.77.{agent.number}.100", f"fd88:{agent.number}::100")[family]
    return str(ipaddress.ip_address(base) + number)


def populate(agent: AgentHost) -> None:
    """Give the host behind an agent all destination addresses."""
    for family in (0, 1):
        first, last = (ipaddress.ip_address(behind(agent, family, n)) for n in (0, DESTINATIONS))
        for prefix in ipaddress.summarize_address_range(first, last):
            agent.namespace.ip("route", "add", str(prefix), "via", agent.lan_hosts[family])
            agent.lan.ip("route", "add", "local", str(prefix), "dev", "lo")


def opened(agent: AgentHost, kind: socket.AddressFamily, stack: ExitStack) -> socket.socket:
    with agent.lan.entered():
        receiver = stack.enter_context(socket.socket(kind, socket.SOCK_DGRAM))
    receiver.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 4 << 20)
    receiver.bind(("", PORT))
    receiver.setblocking(False)
    return receiver


def burst(a1: AgentHost, targets: list[AgentHost], family: int) -> None:
    """Send to every destination, and wait until all packets have arrived."""
    kind = (socket.AF_INET, socket.AF_INET6)[family]
    missing = set(range(DESTINATIONS * EACH))
    with ExitStack() as stack:
        receivers = [opened(target, kind, stack) for target in targets]
        with a1.namespace.entered():
            sender = stack.enter_context(socket.socket(kind, socket.SOCK_DGRAM))
        for number in sorted(missing):
            index = number % DESTINATIONS
            address = behind(targets[index % len(targets)], family, index)
            sender.sendto(_NUMBER.pack(number) + bytes(1000), (address, PORT))

        def all_arrived() -> bool:
            for receiver in receivers:
                missing.difference_update(_arrived(receiver))
            return not missing

        def describe() -> str:
            hosts = [f"{host.status()['counters']}, {dropped(host)}" for host in (a1, *targets)]
            return f"{kind.name}: packets {sorted(missing)} arrive; {hosts}"

        wait_until(all_arrived, describe)


def _arrived(receiver: socket.socket) -> list[int]:
    numbers: list[int] = []
    while True:
        try:
            numbers.append(*_NUMBER.unpack(receiver.recv(2000)[: _NUMBER.size]))
        except BlockingIOError:
            return numbers


def dropped(agent: AgentHost) -> str:
    """Report how many datagrams the namespace dropped because of full socket buffers."""
    lines = agent.namespace.run("cat", "/proc/net/snmp").splitlines()
    names, values = (line.split() for line in lines if line.startswith("Udp:"))
    return f"{values[names.index('RcvbufErrors')]} datagrams dropped"


@pytest.mark.parametrize("delay_ms", [20, 0])
async def test_fifty_destinations_at_once_lose_nothing(tmp_path: Path, delay_ms: float) -> None:
    async with fleet(tmp_path, delay_ms, count=5) as bed:
        a1, *others = bed.agents
        for other in others:
            populate(other)
        for family in (0, 1):
            for targets in (others[:1], others):
                for other in others:
                    forget(a1, other)
                await asyncio.to_thread(burst, a1, targets, family)
        assert a1.counter("queue_dropped") == 0
