"""The end of a run: measure the time to recovery, and record the servers' final state."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial

from wgmap.clock import now
from wgmap_chaos.history.records import Call, Final, Op, Record, Settled
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.topology import DEFAULT_TENANT, SIGNED_TENANT
from wgmap_chaos.workloads.client import Identity, SimulatedClient
from wgmap_chaos.workloads.renewals import proof_problem

WAIT_FACTOR = 2  # wait this many times the bound, to report by how much it was missed
POLL_S = 0.5
PING_TIMEOUT_S = 1.0
MAX_CONCURRENT = 20
MAX_ATTEMPTS = 10
AUTHORITATIVE_TIMEOUT_S = 30.0  # for all EIDs together; a broken server would take minutes


async def settle(
    lab: Lab, healed: float, converge_s: float, record: Callable[[Record], None]
) -> None:
    """Wait for each condition, and record how long after ``healed`` it became true."""

    async def wait(condition: str, find_problem: Callable[[], Awaitable[str]]) -> None:
        problem = "not looked at"
        while now() - healed < WAIT_FACTOR * converge_s:
            problem = await find_problem()
            if not problem:
                record(Settled(what=condition, duration_s=now() - healed))
                return
            await asyncio.sleep(POLL_S)
        record(Settled(what=condition, duration_s=None, detail=problem[:500]))

    await asyncio.gather(
        *(wait(condition, find_problem) for condition, find_problem in _conditions(lab))
    )


def _conditions(lab: Lab) -> Iterator[tuple[str, Callable[[], Awaitable[str]]]]:
    """Yield each condition's name, and a function that describes its problem, if any."""
    yield "the servers are authoritative and hold the same", lambda: _compare_servers(lab)
    for name in lab.agent_names:
        yield f"{name} is known where it is", partial(lab.mapping_problem, name)
    if lab.agents_of(SIGNED_TENANT):
        yield "the signed agents prove their newest certificates", partial(proof_problem, lab)
    for tenant in (DEFAULT_TENANT, SIGNED_TENANT):
        for source, target in itertools.permutations(lab.agents_of(tenant), 2):
            yield f"{source} reaches {target}", partial(_ping_problem, lab, source, target)
    for device in lab.devices:
        host = lab.agent_names[0]
        yield f"{device.name} reaches {host}", partial(_ping_problem, lab, device.name, host)
        yield f"{host} reaches {device.name}", partial(_ping_problem, lab, host, device.name)


async def _compare_servers(lab: Lab) -> str:
    views = await asyncio.gather(*(lab.get(name, "/v1/digest") for name in lab.server_names))
    status = await asyncio.gather(*(lab.get(name, "/v1/status") for name in lab.server_names))
    if None in views or None in status:
        return "a server does not answer"
    if not all(server["authoritative"] for server in status[0]["servers"]):
        return f"not all are authoritative: {status[0]['servers']}"
    states = {(view["applied_index"], view["digest"]) for view in views}
    return "" if len(states) == 1 else f"states {states}"


async def _ping_problem(lab: Lab, source: str, target: str) -> str:
    netns = lab.netns(source)
    for eid in lab.overlay_addresses(target):
        if await asyncio.to_thread(first_reply_ms, netns, str(eid), PING_TIMEOUT_S) is None:
            return f"no reply from {eid}"
    return ""


async def record_final_state(
    lab: Lab,
    askers: Mapping[int, SimulatedClient],
    targets: Sequence[Identity],
    record: Callable[[Record], None],
) -> None:
    """Record each server's state, and its responder's answer for each target's EID.

    ``askers`` has a client of each tenant. Raises LabError if a server does not answer.
    """
    answers = {}
    peers = {}
    for name in lab.server_names:
        answers[name] = await _registration_numbers(name, askers, targets, record)
        peers[name] = await lab.get(name, "/v1/peers")
        if peers[name] is None:
            raise LabError(f"{name} does not say who its peers are")
    # Take the digests together and last, because a lookup can itself add a log entry.
    view = await _final_digests(lab)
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


async def _final_digests(lab: Lab) -> dict[str, tuple[int, str]]:
    """Return each server's (index, digest), if possible at one index despite housekeeping."""
    digests: dict[str, tuple[int, str]] = {}
    for _ in range(MAX_ATTEMPTS):
        views = await asyncio.gather(*(lab.get(name, "/v1/digest") for name in lab.server_names))
        if None in views:
            continue
        digests = {
            name: (view["applied_index"], view["digest"])
            for name, view in zip(lab.server_names, views, strict=True)
        }
        if len({applied for applied, _ in digests.values()}) == 1:
            return digests
        await asyncio.sleep(POLL_S)
    if not digests:
        raise LabError("servers do not tell their digests")
    return digests


async def _registration_numbers(
    server: str,
    askers: Mapping[int, SimulatedClient],
    targets: Sequence[Identity],
    record: Callable[[Record], None],
) -> dict[str, int]:
    """Look every EID up at one server, retrying until the answer is authoritative."""
    semaphore = asyncio.Semaphore(MAX_CONCURRENT)
    end = now() + AUTHORITATIVE_TIMEOUT_S

    async def ask(target: Identity) -> Call | None:
        for _ in range(MAX_ATTEMPTS):
            async with semaphore:
                if now() > end:
                    return None
                call = await askers[target.tenant].ask(target, Op.LOOKUP, only=server)
            record(call)
            if call.authoritative:
                return call
        return None

    calls = await asyncio.gather(*map(ask, targets))
    return {call.key: call.result or 0 for call in calls if call is not None}
