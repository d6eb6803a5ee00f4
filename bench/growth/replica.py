"""The longest stall of the replica's event loop during each operation that covers all peers.

The replica's own classes run in this process, without a log. Another process simulates
wireguard-go. A stall is the CPU time that this process uses between two iterations of its loop.
That includes threads, because they hold the GIL, and excludes other work on the machine.
"""

import asyncio
import gc
import itertools
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from ipaddress import IPv6Address
from pathlib import Path

from msgspec.structs import replace

from bench.lookups import tables
from bench.runner import Run
from bench.samples import Sample
from bench.support.processes import forked
from wgmap.wg import uapi
from wgmap.wg.interface import WireGuardInterface
from wgmap.wg.userspace import Connection, UserspaceInterface
from wgmap_cluster.interfaces.control import ControlPeers
from wgmap_cluster.replica import memory
from wgmap_cluster.replica.expiry import MAX_CHECKED, TICK_S, LeaderClock
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Mapping, Peer, Registration

TURN_S = 0.001
FIRST_CONTROL_ADDRESS = IPv6Address("fd77:676d:6170::1:0")
SUCCESS = b"errno=0\n\n"


def measure(run: Run) -> Iterator[Sample]:
    """Measure each operation at each fleet size. "all" is the longest stall of one repetition."""
    for size in run.size((10_000, 100_000), short=(100,)):
        machine = _filled_machine(size)
        for _ in range(run.size(3, short=1)):
            own_end, device_end = socket.socketpair()
            own_end.setblocking(False)
            playing = forked(_play_device, device_end, machine)
            with own_end, device_end, run.directory() as directory, playing as pid:
                device = UserspaceInterface("wgm-ctl", Connection(own_end, pid))
                stops_s = asyncio.run(Workloads(machine, device, directory).run_all())
            gc.unfreeze()
            stops_s["all"] = max(stops_s.values())
            for work, stop_s in stops_s.items():
                yield Sample(f"{work}/{size:,} peers", "longest stop", 1e3 * stop_s, "ms")


class Workloads:
    """The replica's operations that cover all peers, such as writing a snapshot."""

    def __init__(self, machine: Machine, device: WireGuardInterface, directory: Path) -> None:
        self._machine = machine
        self._device = device
        self._control = ControlPeers(self._open_wireguard, machine, directory / "endpoints")
        self._chunks: list[bytes] = []

    async def run_all(self) -> dict[str, float]:
        """Run each operation, and return its longest event loop stall in seconds."""
        collecting = asyncio.create_task(memory.collect())
        await asyncio.sleep(0)  # The first collection is part of the start of the process.
        workloads = {
            "filling an empty device": self._fill_device,
            "comparing the device": self._compare_device,
            "counting reachable agents": self._control.count_reachable,
            "looking for expired peers": self._look_for_expired,
            "writing a snapshot": self._write_snapshot,
            "loading a snapshot": self._load_snapshot,
        }
        try:
            return {name: await _longest_stop_s(work) for name, work in workloads.items()}
        finally:
            collecting.cancel()

    async def _open_wireguard(self) -> WireGuardInterface:
        return self._device

    async def _fill_device(self) -> None:
        await self._control.read_tables()
        await self._control.compare(self._device)
        await self._control.apply_plan(self._device)

    async def _compare_device(self) -> None:
        for _ in range(2):  # The second reading replaces what the first has left in the caches.
            await self._control.compare(self._device)

    async def _look_for_expired(self) -> None:
        clock = LeaderClock()
        for tick in range(len(self._machine.state.peers) // MAX_CHECKED + 1):
            clock.tick(tick * TICK_S, 1, self._machine.state)
            await asyncio.sleep(2 * TURN_S)

    async def _write_snapshot(self) -> None:
        self._chunks = await asyncio.to_thread(list, self._machine.snapshot())

    async def _load_snapshot(self) -> None:
        previous = self._machine.state
        install = await asyncio.to_thread(self._machine.load, iter(self._chunks))
        install()
        await asyncio.to_thread(previous.free_peers)


async def _longest_stop_s(work: Callable[[], Awaitable[object]]) -> float:
    longest_s = 0.0
    last_turn_at = time.process_time()
    task = asyncio.ensure_future(work())
    while not task.done():
        await asyncio.sleep(TURN_S)
        turn_at = time.process_time()
        longest_s = max(longest_s, turn_at - last_turn_at)
        last_turn_at = turn_at
    task.result()
    return longest_s


def _filled_machine(size: int) -> Machine:
    machine = Machine()
    for row in tables.rows(size, with_keys=True):
        if isinstance(row, Peer):
            address = FIRST_CONTROL_ADDRESS + row.number
            machine.state.put(replace(row, control_address=address.packed))
        else:
            machine.state.put(row)
        if isinstance(row, Mapping):
            machine.state.put(Registration(row.peer, 1, bytes(16), 0.0, 60, row.data_key))
    return machine


def _play_device(connection: socket.socket, machine: Machine) -> None:
    """Simulate wireguard-go. Its first dump has no peers; later ones have all, with new traffic."""
    readings = itertools.count()
    request = b""
    with connection.makefile("rb") as lines:
        for line in lines:
            request += line
            if request == uapi.GET:
                reading = next(readings)
                peers = machine.state.peers.values() if reading else ()
                text = "".join(_describe(peer, reading) for peer in peers)
                connection.sendall(f"listen_port=51822\n{text}".encode() + SUCCESS)
            elif line == b"\n":
                connection.sendall(SUCCESS)
            if line == b"\n":
                request = b""


def _describe(peer: Peer, reading: int) -> str:
    return (
        f"public_key={peer.control_key.hex()}\npreshared_key={'0' * 64}\nprotocol_version=1\n"
        f"endpoint={tables.FIRST_RLOC + peer.number}:51822\n"
        f"last_handshake_time_sec={1_800_000_000 + reading}\nlast_handshake_time_nsec=0\n"
        f"tx_bytes={1000 * reading}\nrx_bytes={1000 * reading}\npersistent_keepalive_interval=0\n"
        f"allowed_ip={IPv6Address(peer.control_address)}/128\n"
    )
