"""An in-memory log of a single server, for testing the layers above the log."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from support.builders.state_machine import entry_for
from wgmap.daemon.metrics.histogram import Buckets
from wgmap_cluster.log.interface import (
    LogStatus,
    MemberStatus,
    Outcome,
    Proposal,
    check_command,
)
from wgmap_cluster.log.voters import Member, VoterChangeError
from wgmap_cluster.state.commands import Done, Refused
from wgmap_cluster.state.machine import Machine


class MemoryLog:
    """Commits at once. With ``quorum`` False it behaves like a server that is cut off.

    While ``gate`` is clear, proposals wait without being applied or refused.
    """

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.commands: list[bytes] = []  # as submitted
        self.entries: list[bytes] = []
        self.quorum = True
        self.is_replaying = False
        self.barriers = 0  # the number of read barriers requested
        # Each entry makes the leader die during one proposal. True means that the proposal is
        # committed nevertheless.
        self.deaths: list[bool] = []
        self.gate = asyncio.Event()
        self.gate.set()
        self.asked = asyncio.Event()  # It is set by every proposal.
        self.note = b""
        self.servers = {"ms1": Member("ms1", "[fd00::1]:4343")}
        self.leads = "ms1"
        self.neighbours: dict[str, Callable[[bytes], Awaitable[bytes | None]]] = {}

    async def start(self) -> None:
        for index, entry in enumerate(self.entries, 1):
            self.machine.apply(index, entry)

    async def stop(self) -> None:
        self.quorum = False

    async def submit(self, command: bytes, deadline_s: float = 1.5) -> Proposal:
        """Commit a command as one log entry, in place of the real decider."""
        return await self._commit(partial(self.decide_now, command), deadline_s)

    async def propose(self, command: bytes, deadline_s: float = 1.5) -> Proposal:
        check_command(command)
        return await self._commit(partial(self._append, command), deadline_s)

    def decide_now(self, command: bytes) -> Done | Refused:
        """Commit a command at once, whatever the state of the log."""
        entry, result = entry_for(self.machine, command)
        self.commands.append(command)
        self._append(entry)
        return result

    def _append(self, entry: bytes) -> bool:
        self.entries.append(entry)
        return self.machine.apply(len(self.entries), entry)

    async def _commit(self, apply: Callable[[], object], deadline_s: float) -> Proposal:
        self.asked.set()
        await asyncio.sleep(0)
        try:
            async with asyncio.timeout(deadline_s):
                await self.gate.wait()
        except TimeoutError:
            return Proposal(Outcome.UNKNOWN, reason="no quorum in time")
        if not self.quorum:
            return Proposal(Outcome.NOT_APPLIED, reason="no leader")
        committed = self.deaths.pop(0) if self.deaths else None
        if committed is False:
            return Proposal(Outcome.UNKNOWN, reason="lost the leader")
        result = apply()
        if committed:
            return Proposal(Outcome.UNKNOWN, reason="lost the leader")
        return Proposal(Outcome.APPLIED, len(self.entries), result)

    async def read_barrier(self, deadline_s: float = 1.0) -> int | None:
        assert deadline_s > 0
        self.barriers += 1
        await asyncio.sleep(0)
        return len(self.entries) if self.quorum else None

    def status(self) -> LogStatus:
        index = len(self.entries)
        others = {
            name: MemberStatus(name, connected=False, note=b"")
            for name in self.servers
            if name != "ms1"
        }
        leader = self.leads if self.quorum else None
        return LogStatus(leader, 1, index, others, is_replaying=self.is_replaying)

    def is_candidate(self) -> bool:
        return not self.quorum

    def histograms(self) -> dict[str, Buckets]:
        return {}

    def stats(self) -> dict[str, int]:
        return {"commit_index": len(self.entries), "term": 1}

    def publish(self, note: bytes) -> None:
        assert len(note) <= 1024
        self.note = note

    async def ask(self, name: str, request: bytes, deadline_s: float = 1.0) -> bytes | None:
        """Call another server's handler in ``neighbours``; one without a handler answers b""."""
        assert deadline_s > 0
        await asyncio.sleep(0)
        if answer := self.neighbours.get(name):
            return await answer(request)
        other = self.status().others.get(name)
        return b"" if other is not None and other.connected else None

    def on_asked(self, answer: Callable[[bytes], Awaitable[bytes]]) -> None:
        self.answer = answer

    def members(self) -> tuple[Member, ...]:
        return tuple(self.servers.values())

    async def add_member(self, member: Member, deadline_s: float = 30.0) -> Proposal:
        assert deadline_s > 0
        return self._change({**self.servers, member.name: member})

    async def remove_member(self, name: str, deadline_s: float = 5.0) -> Proposal:
        assert deadline_s > 0
        if name == self.leads:
            return Proposal(
                Outcome.NOT_APPLIED, reason="it is the leader; transfer leadership first"
            )
        return self._change({key: value for key, value in self.servers.items() if key != name})

    def _change(self, servers: dict[str, Member]) -> Proposal:
        if not self.quorum:
            return Proposal(Outcome.NOT_APPLIED, reason="no leader")
        self.servers = servers
        return Proposal(Outcome.APPLIED, len(self.entries))

    async def hand_over(self, target: str | None = None, deadline_s: float = 5.0) -> str:
        assert deadline_s > 0
        fit = [name for name in self.servers if name != self.leads and target in (None, name)]
        if not self.quorum or not fit:
            raise VoterChangeError("nobody fits")
        self.leads = fit[0]
        return self.leads
