"""Faults of etcd, and of the servers' connections to it.

An etcd that was restored or emptied is not among them: only an operator can heal that.

``lab.start_etcd`` updates the inventory, and so needs the lab's lock. A server that starts holds
that lock until etcd serves it, so it is always the last step of a heal.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from random import Random

from wgmap_chaos.faults import networks, processes, servers, shapes, victims
from wgmap_chaos.faults.fault import FaultType, against, only_on
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab.etcd.member import Member
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import ETCD_HOST, Engine
from wgmap_chaos.lab.waiting import until

AREA = "etcd"
MISSED_REVISIONS = 10  # Each running server adds two a second.
TINY_QUOTA = "--quota-backend-bytes=1"


@asynccontextmanager
async def killed(lab: Lab, members: Sequence[Member]) -> AsyncIterator[Effect]:
    """Kill these members at once with SIGKILL, and start them again afterwards."""
    await _kill(members)
    try:
        is_outage = 2 * len(members) >= len(lab.etcd.members)
        yield Effect(tuple(member.name for member in members), is_outage=is_outage)
    finally:
        await asyncio.to_thread(lab.start_etcd)


@asynccontextmanager
async def frozen(_lab: Lab, members: Sequence[Member]) -> AsyncIterator[Effect]:
    """Pause these members with SIGSTOP: their connections stay open, but are not read."""
    pids = [pid for member in members if (pid := member.pid)]
    await processes.stop(pids)
    try:
        yield Effect(tuple(member.name for member in members))
    finally:
        await processes.resume(pids)


@asynccontextmanager
async def compacted_behind(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Pause a server and compact etcd past its revision, so that it must list all keys again."""
    etcd = lab.etcd

    async def revision() -> int:
        return await asyncio.to_thread(etcd.revision)

    async with servers.paused(lab, name) as effect:
        # A member that kept running would keep the changes for the server's watch.
        await _kill(etcd.members)
        await asyncio.to_thread(lab.start_etcd)
        target = await revision() + MISSED_REVISIONS

        async def has_advanced() -> bool:
            return await revision() >= target

        await until(has_advanced, f"etcd reaches revision {target}")
        yield replace(effect, is_outage=True)
        await asyncio.to_thread(etcd.compact)
    await servers.wait_for_new_entries(lab, name)


@asynccontextmanager
async def quota_reached(lab: Lab, members: Sequence[Member]) -> AsyncIterator[Effect]:
    """Restart etcd members with a tiny storage quota, so that etcd refuses all writes."""
    etcd = lab.etcd
    etcd.extra_flags += (TINY_QUOTA,)
    await _kill(members)
    try:
        await asyncio.to_thread(etcd.start)
        await _wait_for_problem(lab, "quota")
        yield Effect(tuple(member.name for member in members), is_outage=True)
    finally:
        await _kill(members)
        await asyncio.to_thread(lab.etcd.start)
        await asyncio.to_thread(etcd.ctl, "alarm", "disarm")
        await asyncio.to_thread(lab.start_etcd)


@asynccontextmanager
async def certificate_expired(lab: Lab) -> AsyncIterator[Effect]:
    """Give the servers an expired certificate; afterwards renew it, and restart nothing."""
    lab.etcd.issue_certificate(not_after=datetime.now(UTC) - timedelta(hours=1))
    try:
        await _kill(lab.etcd.members)  # etcd checks a certificate only when a connection begins.
        await asyncio.to_thread(lab.etcd.start)
        await _wait_for_problem(lab, "certificate")
        yield Effect((ETCD_HOST,), is_outage=True)
    finally:
        lab.etcd.issue_certificate()
        await asyncio.to_thread(lab.start_etcd)


def cut_off(lab: Lab, name: str) -> AbstractAsyncContextManager[Effect]:
    """Drop the packets between a server and etcd."""
    return networks.cut(lab, shapes.between([name], [ETCD_HOST]), down=[name], is_minority=True)


def unanswered(lab: Lab, name: str) -> AbstractAsyncContextManager[Effect]:
    """Drop etcd's packets to a server, so that its writes commit without acknowledgement."""
    return networks.cut(lab, {(ETCD_HOST, name)}, down=[name], is_minority=True)


async def _kill(members: Sequence[Member]) -> None:
    await asyncio.gather(*(asyncio.to_thread(member.kill) for member in members))


async def _wait_for_problem(lab: Lab, word: str) -> None:
    """Wait until a server's status has a problem about etcd with this word; raises LabError."""

    async def is_reported() -> bool:
        statuses = await asyncio.gather(*(lab.get(name, "/v1/status") for name in lab.server_names))
        texts = [problem["what"] for status in statuses if status for problem in status["problems"]]
        return any("etcd" in text and word in text for text in texts)

    await until(is_reported, f"a server reports etcd's {word}")


async def _leader(lab: Lab, _rng: Random) -> Sequence[Member]:
    return [await asyncio.to_thread(lab.etcd.leader)]


async def _any_member(lab: Lab, rng: Random) -> Sequence[Member]:
    return [rng.choice(lab.etcd.members)]


async def _all_members(lab: Lab, _rng: Random) -> Sequence[Member]:
    return lab.etcd.members


KINDS = only_on(
    Engine.ETCD,
    FaultType("kill etcd's leader", AREA, against(_leader, killed), servers=1),
    FaultType("kill a member of etcd", AREA, against(_any_member, killed), servers=1),
    FaultType("kill all of etcd", AREA, against(_all_members, killed), servers=1),
    FaultType("stop etcd's leader", AREA, against(_leader, frozen), servers=1),
    FaultType("stop a member of etcd", AREA, against(_any_member, frozen), servers=1),
    FaultType("etcd's quota is reached", AREA, against(_any_member, quota_reached), servers=1),
    FaultType(
        "the certificate for etcd expires",
        AREA,
        lambda lab, _rng: certificate_expired(lab),
        servers=1,
    ),
    FaultType(
        "etcd is compacted behind a server",
        AREA,
        against(victims.any_server, compacted_behind),
        servers=2,
        also="servers",
    ),
    FaultType("cut a server off from etcd", AREA, against(victims.any_server, cut_off), servers=1),
    FaultType("cut the leader off from etcd", AREA, against(victims.leader, cut_off), servers=1),
    FaultType("etcd's answers are lost", AREA, against(victims.any_server, unanswered), servers=1),
)
