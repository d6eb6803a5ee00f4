"""Checks that the servers report the member with the floating address as the group's holder."""

import asyncio
from collections.abc import Callable

from wgmap.clock import now
from wgmap_chaos.history.records import Attempt
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import RESOLVERS

SAMPLE_INTERVAL_S = 2.0


async def observe_holder(lab: Lab, record: Callable[[Attempt], None]) -> None:
    """Record whether the servers report the right active member of the group, until cancelled."""
    while lab.plan.group:
        begun = now()
        owners = await asyncio.to_thread(lab.floating.owners)
        mappings = await asyncio.gather(
            *(lab.get(server, "/v1/resolve", eid=str(RESOLVERS[0])) for server in lab.server_names)
        )
        holders = {str(each["peer"]) for each in mappings if each and each["authoritative"]}
        is_right = len(owners) == 1 and holders == set(owners)
        attempt = Attempt(
            operation="the servers name the holder",
            gateways=lab.group.members,
            begun=begun,
            ended=now(),
            error="" if is_right else f"they name {sorted(holders)}; the address is at {owners}",
        )
        record(attempt)
        await asyncio.sleep(SAMPLE_INTERVAL_S)
