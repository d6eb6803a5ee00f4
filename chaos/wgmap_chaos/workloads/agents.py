"""The workload of first contacts between real agents."""

import asyncio
import itertools
from collections.abc import Callable
from functools import partial
from random import Random

from wgmap.clock import now
from wgmap.errors import WgmapError
from wgmap_chaos.history.records import CONTACT, Attempt
from wgmap_chaos.lab.lab import Lab, forget
from wgmap_chaos.lab.topology import DEFAULT_TENANT
from wgmap_chaos.workloads import first_packet
from wgmap_chaos.workloads.traffic import pairs


async def make_contacts(
    lab: Lab, rate: float, rng: Random, record: Callable[[Attempt], None]
) -> None:
    """Tear down and set up tunnels between idle agents, ``rate`` times a second in total."""
    names = lab.agents_of(DEFAULT_TENANT) if rate else []
    busy = [{pair.source, pair.target} for pair in pairs(names)]
    for group in lab.file.groups:  # The flows of devices pass through any member.
        busy += [{lab.agent_names[0], member} for member in group.members]
    idle = [pair for pair in itertools.combinations(names, 2) if set(pair) not in busy]

    async def repeat(pair: tuple[str, str]) -> None:
        while True:
            await asyncio.sleep(rng.uniform(0, 2 * len(idle) / rate))
            record(await asyncio.to_thread(_make_contact, lab, *rng.sample(pair, 2)))

    # Each pair has its own task, so that an agent that is down holds no other pair up.
    await asyncio.gather(*map(repeat, idle))


def _make_contact(lab: Lab, source: str, target: str) -> Attempt:
    ends = lab.agent(source), lab.agent(target)
    pair = " and ".join(sorted((source, target)))
    attempt = partial(Attempt, operation=CONTACT, subject=pair, hosts=(source, target))
    try:
        forget(*ends)
    except WgmapError as error:
        return attempt(begun=now(), ended=now(), error=str(error))
    begun = now()
    reply = first_packet.probe(*ends)
    if reply is None:
        return attempt(begun=begun, ended=now(), error=f"{source} gets no reply from {target}")
    return attempt(begun=begun, ended=begun + reply.after_ms / 1e3)
