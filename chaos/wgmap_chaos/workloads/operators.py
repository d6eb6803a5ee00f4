"""The operators' workload: enrolments, revocations and backups through the admin API."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import cycle
from random import Random
from typing import Any

from wgmap.cli.api_client import Client
from wgmap.clock import now
from wgmap.errors import UnavailableError, WgmapError
from wgmap_chaos.history.records import Call, Op, Outcome
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.workloads.fleet_process import FleetProcess

MAX_ATTEMPTS = 8
ATTEMPT_TIMEOUT_S = 20.0  # A frozen server must not hold a workload up until the heal.
RETRY_S = 0.5
BACKUP_TIMEOUT_S = 60.0
# The admin API answers 503 for both uncertain and failed proposals. Only the text tells them apart.
NOT_APPLIED = "not done: no quorum"


class Operators:
    """Performs enrolments, revocations and backups one after another, at random times."""

    def __init__(
        self, lab: Lab, fleet: FleetProcess, rng: Random, record: Callable[[Call], None]
    ) -> None:
        self._lab = lab
        self._fleet = fleet
        self._rng = rng
        self._record = record
        self._next_number = fleet.plan.clients
        self._stopped = asyncio.Event()

    async def run(self, rate: float) -> None:
        """Perform about ``rate`` operations per second until stopped."""
        # They take turns, because a short run on a slow machine might never draw a revocation.
        operations = cycle((self._revoke, self._enrol, self._back_up, self._enrol))
        while not self._stopped.is_set() and rate > 0:
            await asyncio.sleep(self._rng.expovariate(rate))
            await next(operations)()

    def stop(self) -> None:
        """Finish the current operation, and start no other."""
        self._stopped.set()

    async def _enrol(self) -> None:
        number = self._next_number
        self._next_number += 1
        peer = self._fleet.plan.client(number)
        outcome = await self._perform(
            Op.ENROL, peer.name, lambda api: api.change("POST", "/v1/peers", peer.enrolment())
        )
        if outcome is Outcome.OK:
            self._fleet.add(number)

    async def _revoke(self) -> None:
        if name := await self._fleet.retire():
            path = f"/v1/peers/{name}/revoke"
            await self._perform(Op.REVOKE, name, lambda api: api.change("POST", path))

    async def _back_up(self) -> None:
        def download(client: Client) -> int:
            return sum(map(len, client.receive("/v1/backup", timeout_s=BACKUP_TIMEOUT_S)))

        await self._perform(Op.BACKUP, "", download)

    async def _perform(self, op: Op, key: str, request: Callable[[Client], Any]) -> Outcome:
        call = await operate(self._lab, self._rng, op, key, request)
        self._record(call)
        return call.outcome


async def insist(attempt: Callable[[], Awaitable[Call]], record: Callable[[Call], None]) -> Call:
    """Retry an admin operation until it succeeds, and return the record of that call."""
    while True:
        call = await attempt()
        record(call)
        if call.outcome is Outcome.OK:
            return call
        await asyncio.sleep(RETRY_S)


async def operate(
    lab: Lab,
    rng: Random,
    op: Op,
    key: str,
    request: Callable[[Client], Any],
    *,
    attempts: int = MAX_ATTEMPTS,
) -> Call:
    """Send a request to servers in turn until one performs or refuses it; return its record.

    The outcome is FAIL only if no attempt can have taken effect.
    """
    begun = now()
    outcome = Outcome.FAIL
    error = ""
    server = ""
    in_turn = cycle(rng.sample(lab.server_names, len(lab.server_names)))
    for attempt in range(attempts):
        if attempt:
            await asyncio.sleep(RETRY_S)
        server = next(in_turn)
        try:
            async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
                await asyncio.to_thread(request, Client(lab.paths.socket(server)))
        except (UnavailableError, TimeoutError) as failure:
            error = str(failure) or "no answer"
            if NOT_APPLIED not in error:
                outcome = Outcome.UNKNOWN
            continue
        except WgmapError as failure:
            error = str(failure)
        else:
            outcome = Outcome.OK
            error = ""
        break
    return Call(
        who="operator",
        op=op,
        key=key,
        outcome=outcome,
        begun=begun,
        ended=None if outcome is Outcome.UNKNOWN else now(),
        server=server,
        error=error,
    )
