"""Workloads aimed at the replicated log: single-attempt writes, and samples of state digests."""

import asyncio
import itertools
from collections.abc import Callable
from ipaddress import IPv6Address
from random import Random

from wgmap.cli.api_client import Client, Values
from wgmap.clock import now
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.history.records import Digest, Op, Outcome, Record
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.workloads.operators import operate

FIRST_EID = IPv6Address("fd66::c0de:0:0")  # in the overlay, and used by no other workload
# The peers have their own tenant. Otherwise each of their revocations would go to all agents, and
# carry along any earlier one that the product had failed to deliver.
TENANT = {"name": "writes", "max_peers": 500_000}
MAX_PENDING = 32  # a write to a paused server blocks a thread


def peer_name(number: int) -> str:
    """Return the name of a written peer. The checkers need names to be unique across tenants."""
    return f"w{number}"


class Writes:
    """Enrols and revokes new peers, and never retries, so every reported outcome is checked."""

    def __init__(self, lab: Lab, rng: Random, record: Callable[[Record], None]) -> None:
        self._lab = lab
        self._rng = rng
        self._record = record
        self._pending = asyncio.Semaphore(MAX_PENDING)
        self._stopped = asyncio.Event()

    async def run(self, rate: float) -> None:
        """Enrol ``rate`` peers per second until stopped."""
        await self._lab.change("POST", "/v1/tenants", TENANT)
        async with asyncio.TaskGroup() as tasks:
            for number in itertools.count():
                if self._stopped.is_set() or not rate:
                    return
                await asyncio.sleep(self._rng.uniform(0, 2 / rate))
                await self._pending.acquire()
                tasks.create_task(self._write(number))

    def stop(self) -> None:
        """Start no further write."""
        self._stopped.set()

    async def _write(self, number: int) -> None:
        name = peer_name(number)
        peer = {
            "name": name,
            "tenant": TENANT["name"],
            "prefixes": [f"{FIRST_EID + number}/128"],
            "control_key": str(PrivateKey.generate().public),
        }
        if await self._try(Op.ENROL, name, "/v1/peers", peer):
            await self._try(Op.REVOKE, name, f"/v1/peers/{name}/revoke", ())
        self._pending.release()

    async def _try(self, op: Op, name: str, path: str, body: Values | tuple[()]) -> bool:
        def request(client: Client) -> None:
            client.change("POST", path, body)

        call = await operate(self._lab, self._rng, op, name, request, attempts=1)
        self._record(call)
        return call.outcome is Outcome.OK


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
