"""After the last heal: how long until all is well, and what servers hold then."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial

from wgmap.addresses import IPAddress
from wgmap.clock import now
from wgmap_chaos.history.records import Call, Final, Op, Record, Settled
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.workloads.client import SimulatedClient

WAIT = 2  # times what is promised: then it is known by how much it was missed
POLL_S = 0.5
PING_S = 1.0
AT_ONCE = 20
TRIES = 10
SURE_S = 30.0  # for a server to be sure of all EIDs: one that never is would take minutes


async def settle(
    lab: Lab, healed: float, promised_s: float, record: Callable[[Record], None]
) -> None:
    """Wait for every single thing, and record when it came, counted from ``healed``."""

    async def wait(what: str, look: Callable[[], Awaitable[str]]) -> None:
        missing = "not looked at"
        while now() - healed < WAIT * promised_s:
            missing = await look()
            if not missing:
                record(Settled(what=what, duration_s=now() - healed))
                return
            await asyncio.sleep(POLL_S)
        record(Settled(what=what, duration_s=None, detail=missing[:500]))

    await asyncio.gather(*(wait(what, look) for what, look in _wanted(lab)))


def _wanted(lab: Lab) -> Iterator[tuple[str, Callable[[], Awaitable[str]]]]:
    """Yield what must become true; each says what is missing, or nothing."""
    yield "the servers are authoritative and hold the same", lambda: _same(lab)
    for name in lab.agent_names:
        yield f"{name} is known where it is", partial(lab.mapping_problem, name)
    for source, target in itertools.permutations(lab.agent_names, 2):
        yield f"{source} reaches {target}", partial(_reaches, lab, source, target)


async def _same(lab: Lab) -> str:
    views = await asyncio.gather(*(lab.get(name, "/v1/digest") for name in lab.server_names))
    status = await asyncio.gather(*(lab.get(name, "/v1/status") for name in lab.server_names))
    if None in views or None in status:
        return "a server does not answer"
    if not all(one["authoritative"] for one in status[0]["servers"]):
        return f"not all are authoritative: {status[0]['servers']}"
    states = {(view["applied_index"], view["digest"]) for view in views}
    return "" if len(states) == 1 else f"states {states}"


async def _reaches(lab: Lab, source: str, target: str) -> str:
    netns, eids = lab.agent(source).netns, lab.agent(target).eids
    for eid in eids:
        if await asyncio.to_thread(first_reply_ms, netns, str(eid), PING_S) is None:
            return f"no reply from {eid}"
    return ""


async def finals(
    lab: Lab, client: SimulatedClient, eids: Sequence[IPAddress], record: Callable[[Record], None]
) -> None:
    """Record what each server holds, and what its responder says of each EID.

    Raises LabError where servers do not answer.
    """
    answers, peers = {}, {}
    for name in lab.server_names:
        answers[name] = await _numbers(name, client, eids, record)
        peers[name] = await lab.get(name, "/v1/peers")
        if peers[name] is None:
            raise LabError(f"{name} does not say who its peers are")
    # At one moment, and after all that was asked: an agent that is seen again is an entry.
    view = await _agreed(lab)
    for name in lab.server_names:
        record(
            Final(
                server=name,
                index=view[name][0],
                digest=view[name][1],
                peers={peer["name"]: peer["revoked"] for peer in peers[name]},
                numbers=answers[name],
            )
        )


async def _agreed(lab: Lab) -> dict[str, tuple[int, str]]:
    """Return each server's state, at one index if they come to one; housekeeping continues."""
    found: dict[str, tuple[int, str]] = {}
    for _ in range(TRIES):
        views = await asyncio.gather(*(lab.get(name, "/v1/digest") for name in lab.server_names))
        if None in views:
            continue
        found = {
            name: (view["applied_index"], view["digest"])
            for name, view in zip(lab.server_names, views, strict=True)
        }
        if len({applied for applied, _ in found.values()}) == 1:
            return found
        await asyncio.sleep(POLL_S)
    if not found:
        raise LabError("servers do not tell their digests")
    return found


async def _numbers(
    server: str,
    client: SimulatedClient,
    eids: Sequence[IPAddress],
    record: Callable[[Record], None],
) -> dict[str, int]:
    """Ask one server's responder for every EID, until it is sure."""
    gate = asyncio.Semaphore(AT_ONCE)
    end = now() + SURE_S

    async def ask(eid: IPAddress) -> Call | None:
        for _ in range(TRIES):
            async with gate:
                if now() > end:
                    return None
                call = await client.ask(eid, Op.LOOKUP, only=server)
            record(call)
            if call.authoritative:
                return call
        return None

    calls = await asyncio.gather(*map(ask, eids))
    return {call.key: call.result or 0 for call in calls if call is not None}
