"""Checks that a lab has recovered from faults, and records the servers' final state."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from ipaddress import ip_network
from typing import Any, TypeAlias

from wgmap.clock import now
from wgmap_chaos.history.file import Recorder
from wgmap_chaos.history.records import CONVERGENCE, Attempt, Final, Record, Resets
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.topology import DEFAULT_TENANT, SIGNED_TENANT
from wgmap_chaos.lab.waiting import Deadline, until
from wgmap_chaos.workloads import preshared_keys
from wgmap_chaos.workloads.fleet_process import FleetProcess
from wgmap_chaos.workloads.renewals import proof_problem

POLL_S = 1.0
PING_TIMEOUT_S = 3.0
FindProblem: TypeAlias = Callable[[], Awaitable[str]]  # It returns "" if there is none.


async def converge(lab: Lab, recorder: Recorder, fleet: FleetProcess, deadline: Deadline) -> None:
    """Wait until the lab is healthy after faults, or until the deadline; record each check."""
    begun = now()

    async def wait(condition: str, find_problem: FindProblem) -> None:
        while (problem := await find_problem()) and deadline.remaining:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        attempt = Attempt(
            operation=CONVERGENCE, subject=condition, begun=begun, ended=now(), error=problem[:500]
        )
        recorder.add(attempt)

    await wait("all servers are authoritative", partial(_server_problem, lab))
    await asyncio.gather(*itertools.starmap(wait, _conditions_of_hosts(lab, fleet)))
    # This comes last: while mappings still change, a tunnel that looks up may yet be reset.
    await asyncio.gather(
        *(
            wait(f"{name} has its direct tunnels", partial(_tunnel_problem, lab, name, recorder))
            for name in lab.agent_names
        )
    )
    await _record_preshared_keys(lab, recorder, deadline)


async def _record_preshared_keys(lab: Lab, recorder: Recorder, deadline: Deadline) -> None:
    """Record the keys of all tunnels as soon as their ends agree, or else at the deadline.

    The ends differ while the answer to an offer is under way, so one reading proves no fault.
    """
    while True:
        tunnels = await asyncio.to_thread(lambda: list(preshared_keys.compare(lab.file.agents)))
        if all(tunnel.is_agreed for tunnel in tunnels) or not deadline.remaining:
            break
        await asyncio.sleep(POLL_S)
    for tunnel in tunnels:
        recorder.add(tunnel)


def _conditions_of_hosts(lab: Lab, fleet: FleetProcess) -> Iterator[tuple[str, FindProblem]]:
    for name in lab.server_names:
        yield f"{name} answers lookups", partial(fleet.responder_problem, name)
    for name in lab.agent_names:
        yield f"{name} is known where it is", partial(lab.mapping_problem, name)
    if lab.agents_of(SIGNED_TENANT):
        yield "the signed agents prove their newest certificates", partial(proof_problem, lab)
    for tenant in (DEFAULT_TENANT, SIGNED_TENANT):
        for source, target in itertools.permutations(lab.agents_of(tenant), 2):
            yield f"{source} reaches {target}", partial(_ping_problem, lab, source, target)


async def _server_problem(lab: Lab) -> str:
    for name in lab.server_names:
        status = await lab.get(name, "/v1/status")
        if status is None:
            return f"{name} does not answer"
        if others := [each["name"] for each in status["servers"] if not each["authoritative"]]:
            return f"{name} says that these are not: {', '.join(others)}"
    return ""


async def _ping_problem(lab: Lab, source: str, target: str) -> str:
    eid = lab.overlay_addresses(target)[source < target]  # IPv4 one way, and IPv6 the other
    reply_ms = await asyncio.to_thread(first_reply_ms, lab.netns(source), str(eid), PING_TIMEOUT_S)
    return f"no reply from {eid}" if reply_ms is None else ""


async def _tunnel_problem(lab: Lab, name: str, recorder: Recorder) -> str:
    """Describe a direct tunnel that an agent's test flows need and lack; return "" if none."""
    agent = lab.agent(name)
    status = await asyncio.to_thread(lab.agent_status, agent)
    if status is None or not status["registered"]:
        return "it is not registered"
    recorder.add(Resets(agent=name, counts=_resets_alone(lab, status["peers"])))
    direct = [
        ip_network(eid)
        for peer in status["peers"]
        if (peer["state"], peer["path"]) == ("up", "direct")
        for eid in peer["eids"]
    ]
    flows = (log.flow for log in recorder.history.flows.values() if not log.flow.is_relayed)
    ends = [{flow.source, flow.target} for flow in flows if name in (flow.source, flow.target)]
    for other in sorted(set().union(*ends) - {name}):
        address = lab.overlay_addresses(other)[0]
        if not any(address in prefix for prefix in direct):
            return f"none to {other} is up: {status['peers']}"
    return ""


def _resets_alone(lab: Lab, peers: Sequence[Any]) -> dict[str, int]:
    by_prefix = {eid: peer["resets_alone"] for peer in peers for eid in peer["eids"]}
    return {agent.name: by_prefix.get(str(agent.eids[0]), 0) for agent in lab.plan.agents}


async def record_final_state(
    lab: Lab, fleet: FleetProcess, record: Callable[[Record], None]
) -> None:
    """Record each server's state at the end of a run, and its answers for the clients' EIDs.

    Raises StuckError if a server does not answer.
    """
    answers = {}
    peers: dict[str, Any] = {}
    for name in lab.server_names:
        answers[name] = await fleet.registration_numbers(name)
        peers[name] = await until(partial(lab.get, name, "/v1/peers"), f"{name} lists its peers")
    # Take the digests together and last, because a lookup can itself add a log entry.
    views = await until(partial(_digests_at_one_index, lab), "all servers reach the same index")
    for name, view in zip(lab.server_names, views, strict=True):
        record(
            Final(
                server=name,
                index=view["applied_index"],
                digest=view["digest"],
                peers={peer["name"]: peer["revoked"] for peer in peers[name]},
                numbers=answers[name],
            )
        )


async def _digests_at_one_index(lab: Lab) -> list[Any] | None:
    views = await asyncio.gather(*(lab.get(name, "/v1/digest") for name in lab.server_names))
    return views if all(views) and len({view["applied_index"] for view in views}) == 1 else None
