"""A whole history in memory."""

from dataclasses import dataclass, field
from typing import Any

from wgmap_chaos.history.records import (
    Call,
    Contact,
    DeviceDump,
    Digest,
    Fault,
    Final,
    Flow,
    HostilePeer,
    Late,
    Logged,
    Op,
    Outcome,
    PortProbes,
    Record,
    Run,
    Sample,
    Settled,
    Vanished,
)


@dataclass
class History:
    """Records by kind, each in the order of the file."""

    runs: list[Run] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    lates: list[Late] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    flows: list[Flow] = field(default_factory=list)
    contacts: list[Contact] = field(default_factory=list)
    ports: list[PortProbes] = field(default_factory=list)
    hostile: list[HostilePeer] = field(default_factory=list)
    dumps: list[DeviceDump] = field(default_factory=list)
    samples: list[Sample] = field(default_factory=list)
    vanished: list[Vanished] = field(default_factory=list)
    logged: list[Logged] = field(default_factory=list)
    finals: list[Final] = field(default_factory=list)
    digests: list[Digest] = field(default_factory=list)
    settled: list[Settled] = field(default_factory=list)

    def add(self, record: Record) -> None:
        """Append a record to the list of its kind."""
        lists: dict[type, list[Any]] = {
            Run: self.runs,
            Call: self.calls,
            Late: self.lates,
            Fault: self.faults,
            Flow: self.flows,
            Contact: self.contacts,
            PortProbes: self.ports,
            HostilePeer: self.hostile,
            DeviceDump: self.dumps,
            Sample: self.samples,
            Vanished: self.vanished,
            Logged: self.logged,
            Final: self.finals,
            Digest: self.digests,
            Settled: self.settled,
        }
        lists[type(record)].append(record)

    @property
    def run(self) -> Run:
        """The header; raises ValueError if it is missing."""
        if not self.runs:
            msg = "a history without its first line"
            raise ValueError(msg)
        return self.runs[0]

    def of(self, op: Op, *outcomes: Outcome) -> list[Call]:
        """Return the calls of one operation, optionally only those with these outcomes."""
        return [
            call
            for call in self.calls
            if call.op is op and (not outcomes or call.outcome in outcomes)
        ]
