"""Operators: enrol, revoke and back up, each on any server, again where one did not answer."""

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any

from wgmap.clock import now
from wgmap.errors import UnavailableError, WgmapError
from wgmap_chaos.history.records import Call, Op, Outcome
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.workloads import place
from wgmap_chaos.workloads.client import SimulatedClient
from wgmap_chaos.workloads.fleet import Fleet, identity
from wgmap_cluster.cli.client import Client

TRIES = 8
PAUSE_S = 1.0
BACKUP_S = 60.0
KEEP = 4  # lights that are left at least in addition to those that ask


class Operators:
    """Does one thing after another at a rate."""

    def __init__(
        self,
        lab: Lab,
        fleet: Fleet,
        client: Callable[[int], SimulatedClient],
        rng: Random,
        record: Callable[[Call], None],
    ) -> None:
        """``client`` makes the client with a number."""
        self._lab, self._fleet, self._client = lab, fleet, client
        self._rng, self._record = rng, record
        self._next = len(fleet.clients)
        self._stopped = asyncio.Event()

    async def run(self, rate: float) -> None:
        """Run until stopped."""
        works = (self._enrol, self._enrol, self._revoke, self._back_up)
        while not self._stopped.is_set() and rate > 0:
            await asyncio.sleep(self._rng.expovariate(rate))
            await self._rng.choice(works)()

    def stop(self) -> None:
        """Finish what is being done, and no more."""
        self._stopped.set()

    async def _enrol(self) -> None:
        who = identity(self._next)
        peer = self._client(self._next)
        self._next += 1
        body = place.enrolment(peer.identity)
        outcome = await self._do(
            Op.ENROL, who.name, lambda client: client.change("POST", "/v1/peers", body)
        )
        if outcome is Outcome.OK:
            self._fleet.add(peer)
        else:
            peer.close()

    async def _revoke(self) -> None:
        chosen = self._fleet.silent
        if len(chosen) < KEEP:
            return
        peer = self._rng.choice(chosen)
        path = f"/v1/peers/{peer.identity.name}/revoke"
        self._fleet.retire(peer)
        await self._do(
            Op.REVOKE,
            peer.identity.name,
            lambda client: client.change("POST", path),
        )

    async def _back_up(self) -> None:
        def read(client: Client) -> int:
            return sum(map(len, client.receive("/v1/backup", timeout_s=BACKUP_S)))

        await self._do(Op.BACKUP, "", read)

    async def _do(self, op: Op, key: str, work: Callable[[Client], Any]) -> Outcome:
        call = await operate(self._lab, self._rng, op, key, work)
        self._record(call)
        return call.outcome


async def operate(lab: Lab, rng: Random, op: Op, key: str, work: Callable[[Client], Any]) -> Call:
    """Try on one server after the other until it is done or certainly refused."""
    begun, outcome, error, name = now(), Outcome.UNKNOWN, "", ""
    for _ in range(TRIES):
        name = rng.choice(lab.server_names)
        path = lab.server(name).admin_socket
        try:
            await asyncio.to_thread(work, Client(path))
            outcome, error = Outcome.OK, ""
            break
        except UnavailableError as failure:
            error = str(failure)
        except WgmapError as failure:
            outcome, error = Outcome.FAIL, str(failure)
            break
        await asyncio.sleep(PAUSE_S)
    ended = None if outcome is Outcome.UNKNOWN else now()
    told = {"outcome": outcome, "begun": begun, "ended": ended, "server": name, "error": error}
    return Call.model_validate({"who": "operator", "op": op, "key": key, **told})
