"""Renewals of the signed tenant's certificates, which must cause no packet loss."""

import asyncio
from base64 import b64decode
from collections.abc import Callable
from contextlib import suppress
from random import Random

from wgmap.clock import now
from wgmap.protocol.trust import certificate_in
from wgmap_chaos.history.records import Call, Op, Outcome, Record
from wgmap_chaos.lab import admin
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import SIGNED_TENANT
from wgmap_chaos.workloads.operators import insist

POLL_S = 1.0


async def proof_problem(lab: Lab) -> str:
    """Name a signed agent that does not present its newest certificate; return "" if all do."""
    for name in lab.agents_of(SIGNED_TENANT):
        path = f"/v1/peers/{name}"
        views = await asyncio.gather(
            *(lab.get(server, path, tenant=SIGNED_TENANT) for server in lab.server_names)
        )
        if not any(views):
            return f"no server shows {name}"
        for view in filter(None, views):
            if certificate_in(b64decode(view["proof"] or "")) != b64decode(view["certificate"]):
                return f"{name} proves a former certificate"
    return ""


class Renewals:
    """Runs ``wgmap trust renew`` at random servers."""

    def __init__(self, lab: Lab, rng: Random, record: Callable[[Record], None]) -> None:
        self._lab = lab
        self._rng = rng
        self._record = record
        self._stopped = asyncio.Event()

    async def run(self, rate: float) -> None:
        """Renew about ``rate`` times a second, until stopped."""
        while not self._stopped.is_set() and rate > 0 and self._lab.agents_of(SIGNED_TENANT):
            await insist(self._renew, self._record)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._stopped.wait(), self._rng.expovariate(rate))

    def stop(self) -> None:
        """Start no further renewal."""
        self._stopped.set()

    async def _renew(self) -> Call:
        # Two renewals end a certificate, so they rightly cut off a host that has missed both.
        while await proof_problem(self._lab):  # noqa: ASYNC110  # Each recovery demands its end.
            await asyncio.sleep(POLL_S)
        server = self._rng.choice(self._lab.server_names)
        call = Call(
            who="operator",
            op=Op.RENEW,
            key=SIGNED_TENANT,
            outcome=Outcome.UNKNOWN,
            begun=now(),
            server=server,
        )
        plan = self._lab.plan.for_tenant(SIGNED_TENANT)
        try:
            await asyncio.to_thread(admin.wgmap, plan, "trust", "renew", server=server)
        except LabError as error:
            return call.model_copy(update={"error": str(error)})
        return call.model_copy(update={"outcome": Outcome.OK, "ended": now()})
