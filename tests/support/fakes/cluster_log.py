"""An in-memory log with fake followers, for testing status and confirmations."""

from dataclasses import replace

from support.fakes.log import MemoryLog
from wgmap_cluster.log.interface import LogStatus, MemberStatus, Outcome, Proposal
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.notes import ServerNote


class ClusterLog(MemoryLog):
    """The log of the leader ``ms1``. The ``followers`` apply each command at once.

    With ``loses_answers``, commands are applied but their outcome is UNKNOWN.
    """

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine)
        self.loses_answers = False
        self.candidate = False
        self.leader: str | None = "ms1"
        self.others: dict[str, MemberStatus] = {}
        self.followers: set[str] = set()

    @property
    def index(self) -> int:
        """The index of the last command."""
        return len(self.entries)

    async def submit(self, command: bytes, deadline_s: float = 1.5) -> Proposal:
        """Apply a command on this leader and on the fake followers."""
        proposal = await super().submit(command, deadline_s)
        for name in self.followers:
            self.hear(name, self.index)
        if self.loses_answers:
            return Proposal(Outcome.UNKNOWN, reason="no answer")
        return proposal

    async def remove_member(self, name: str, deadline_s: float = 5.0) -> Proposal:
        """Remove a member, which then is none of the ``others`` any more."""
        proposal = await super().remove_member(name, deadline_s)
        if proposal.outcome is Outcome.APPLIED:
            self.others.pop(name, None)
            self.followers.discard(name)
        return proposal

    def status(self) -> LogStatus:
        """Return the leader and members that the test has set."""
        return LogStatus(self.leader, 3, self.index, self.others)

    def hear(
        self,
        name: str,
        applied: int,
        *,
        fresh: bool = True,
        agents: int = 0,
        served: int | None = None,
    ) -> None:
        """Receive another server's status note; by default its responder is up to date."""
        seen = applied if served is None else served
        note = ServerNote(applied, fresh, agents, served=seen).encode()
        self.others[name] = MemberStatus(name, connected=True, note=note)

    def lose(self, name: str) -> None:
        """Disconnect another server, keeping its last status note."""
        self.others[name] = replace(self.others[name], connected=False)
        self.followers.discard(name)
