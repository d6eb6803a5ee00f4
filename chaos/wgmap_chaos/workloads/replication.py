"""Workloads aimed at the replicated log: single-attempt writes, and samples of state digests."""

import asyncio
import itertools
from collections.abc import Callable
from ipaddress import IPv6Address
from random import Random

from wgmap.clock import now
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.history.records import Digest, Op, Record
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.workloads.operators import operate

FIRST_EID = IPv6Address("fd66::c0de:0:0")  # in the overlay, and used by no other workload
MAX_PENDING = 32  # a write to a paused server blocks a thread


class Writes:
    """Enrols a new peer with each write and never retries, so every reported outcome is checked."""

    def __init__(self, lab: Lab, rng: Random, record: Callable[[Record], None]) -> None:
        self._lab = lab
        self._rng = rng
        self._record = record
        self._pending = asyncio.Semaphore(MAX_PENDING)
        self._stopped = asyncio.Event()

    async def run(self, rate: float) -> None:
        """Write ``rate`` times per second until stopped."""
        async with asyncio.TaskGroup() as tasks:
            for number in itertools.count():
                if self._stopped.is_set() or not rate:
                    return
                await asyncio.sleep(self._rng.expovariate(rate))
                await self._pending.acquire()
                tasks.create_task(self._write(number))

    def stop(self) -> None:
        """Start no further write."""
        self._stopped.set()

    async def _write(self, number: int) -> None:
        name = f"w{number}"
        peer = {
            "name": name,
            "prefixes": [f"{FIRST_EID + number}/128"],
            "control_key": str(PrivateKey.generate().public),
        }
        call = await operate(
            self._lab,
            self._rng,
            Op.ENROL,
            name,
            lambda client: client.change("POST", "/v1/peers", peer),
            attempts=1,
        )
        self._record(call)
        self._pending.release()


async def sample_digests(lab: Lab, rate: float, record: Callable[[Record], None]) -> None:
    """Sample each server's digest ``rate`` times a second until cancelled, quorum or not."""

    async def sample(server: str) -> None:
        while rate:
            # All servers are asked on the same tick, so that they are often at the same index.
            await asyncio.sleep(1 / rate - now() % (1 / rate))
            if view := await lab.get(server, "/v1/digest"):
                index = view["applied_index"]
                record(Digest(server=server, at=now(), index=index, digest=view["digest"]))

    await asyncio.gather(*map(sample, lab.server_names))
