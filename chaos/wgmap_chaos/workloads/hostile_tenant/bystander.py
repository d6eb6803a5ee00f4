"""An honest tenant beside the hostile one, and the ISP's view of the leader.

The run's other workloads make the ISP's own changes and first contacts.
"""

import asyncio
import itertools
import json
from collections.abc import Callable
from http import HTTPStatus

from wgmap.clock import now
from wgmap_chaos.history.records import Attempt, Leadership, Outcome, Record
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.workloads.client import SimulatedClient
from wgmap_chaos.workloads.hostile_tenant import estate
from wgmap_chaos.workloads.hostile_tenant.portal import Portal

NAME = "bystander"  # of the tenant, and of its router
PREFIXES = 24  # Their registration does not fit into one packet.
INTERVAL_S = 4.0


class Bystander:
    """An honest tenant that times its API changes and its router's registrations under attack."""

    def __init__(
        self, lab: Lab, portal: Portal, router: SimulatedClient, record: Callable[[Record], None]
    ) -> None:
        self._lab = lab
        self._portal = portal
        self._router = router
        self._record = record
        self._prefixes = estate.prefixes_of(router.identity)[:PREFIXES]

    async def enrol(self) -> None:
        """Enrol the honest tenant's simulated router as a peer. Raises LabError."""
        key = str(self._router.identity.key.public)
        prefixes = list(map(str, self._prefixes))
        await self._portal.create(
            "/v1/peers", {"name": NAME, "control_key": key, "prefixes": prefixes}
        )
        await self._portal.allow_endpoints(NAME)

    async def run(self) -> None:
        """Keep sending API changes to each server and registering the router, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._register())
            for server in self._lab.server_names:
                tasks.create_task(self._retag(server))
                tasks.create_task(self._watch_leader(server))

    async def _register(self) -> None:
        while True:
            call = await self._router.register(self._prefixes)
            error = "" if call.outcome is Outcome.OK else "no answer"
            operation = "long registration of a tenant"
            self._record(Attempt(operation=operation, begun=call.begun, ended=now(), error=error))
            await asyncio.sleep(INTERVAL_S)

    async def _retag(self, server: str) -> None:
        for serial in itertools.count():
            begun = now()
            body = json.dumps({"tags": [f"{server}={serial}"]})
            answer = await self._portal.ask(server, "PATCH", f"/v1/peers/{NAME}", body)
            error = "" if answer.status == HTTPStatus.OK else str(answer)
            operation = "request of a tenant"
            self._record(
                Attempt(operation=operation, subject=server, begun=begun, ended=now(), error=error)
            )
            await asyncio.sleep(INTERVAL_S)

    async def _watch_leader(self, server: str) -> None:
        while True:
            if status := await self._lab.get(server, "/v1/status"):
                leader = status["leader"]
                term = status["term"]
                self._record(Leadership(server=server, at=now(), leader=leader, term=term))
            await asyncio.sleep(INTERVAL_S)
