"""An honest tenant beside the hostile one, and the ISP's view of the leader.

The run's other workloads make the ISP's own changes and first contacts.
"""

import asyncio
import itertools
import json
import secrets
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from http import HTTPStatus

from wgmap.addresses import IPNetwork
from wgmap.clock import now
from wgmap.lisp.codec import TYPE_MAP_NOTIFY
from wgmap.lisp.messages import Locator
from wgmap.wg.keys import KEY_BYTES
from wgmap_chaos.crowd.identity import ServerEndpoint
from wgmap_chaos.history.records import Attempt, Leadership, Record
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.workloads.hostile_tenant import estate
from wgmap_chaos.workloads.hostile_tenant.portal import Portal
from wgmap_chaos.workloads.lisp import NONCE, LispClient, message_type
from wgmap_chaos.workloads.raw_client import RawClient, RawIdentity

NAME = "bystander"  # of the tenant, and of its router
PREFIXES = 24  # Their registration does not fit into one packet.
INTERVAL_S = 4.0
TRIES = 8  # of one registration
RETRY_S = 1.0


class Router(RawClient):
    """An honest router with many prefixes. The crowd's hosts have only addresses of their own."""

    def __init__(
        self, identity: RawIdentity, netns: str, servers: Iterable[ServerEndpoint]
    ) -> None:
        """Open its socket in a namespace; nothing is sent yet."""
        super().__init__(identity, netns, servers)
        self._lisp = LispClient(identity.control, iter(()), 0)
        self._data_key = secrets.token_bytes(KEY_BYTES)
        self._number = 0  # of its last registration: the nonce, and the locator's port
        self._acknowledged = asyncio.Event()

    async def register(self, prefixes: Sequence[IPNetwork]) -> bool:
        """Register the prefixes at a new port, at the servers in turn; return whether one did."""
        self._number += 1
        self._acknowledged.clear()
        locator = Locator(self.identity.underlay, self._number, self._data_key)
        request = self._lisp.register(self._number, prefixes, [locator], self.identity.tenant)
        for turn in range(self._number, self._number + TRIES):
            tunnels = list(self._tunnels.values())
            tunnels[turn % len(tunnels)].send(request)
            with suppress(TimeoutError):
                return await asyncio.wait_for(self._acknowledged.wait(), RETRY_S)
        return False

    def _on_message(self, data: bytes) -> None:
        if message_type(data) == TYPE_MAP_NOTIFY and int.from_bytes(data[NONCE]) == self._number:
            self._acknowledged.set()


class Bystander:
    """An honest tenant that times its API changes and its router's registrations under attack."""

    def __init__(
        self, lab: Lab, portal: Portal, router: Router, record: Callable[[Record], None]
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
            begun = now()
            error = "" if await self._router.register(self._prefixes) else "no answer"
            operation = "long registration of a tenant"
            self._record(Attempt(operation=operation, begun=begun, ended=now(), error=error))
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
