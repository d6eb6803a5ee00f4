"""A whole history in memory."""

from dataclasses import dataclass, field
from typing import Any

from wgmap_chaos.history.records import (
    BystanderChange,
    Call,
    Contact,
    DeviceDump,
    DeviceProbes,
    Digest,
    Fault,
    FeedRead,
    Final,
    Flow,
    Holding,
    HostilePeer,
    Late,
    Leadership,
    Logged,
    NameQuery,
    Op,
    Outcome,
    PortProbes,
    Record,
    Run,
    Sample,
    Settled,
    Usage,
    Vanished,
    Volley,
)

RECOVERY_S = 5.0  # After a fault is healed, agents may still be retrying for this long.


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
    device_probes: list[DeviceProbes] = field(default_factory=list)
    holdings: list[Holding] = field(default_factory=list)
    name_queries: list[NameQuery] = field(default_factory=list)
    feed_reads: list[FeedRead] = field(default_factory=list)
    usages: list[Usage] = field(default_factory=list)
    hostile: list[HostilePeer] = field(default_factory=list)
    volleys: list[Volley] = field(default_factory=list)
    bystander_changes: list[BystanderChange] = field(default_factory=list)
    leaderships: list[Leadership] = field(default_factory=list)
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
            DeviceProbes: self.device_probes,
            Holding: self.holdings,
            NameQuery: self.name_queries,
            FeedRead: self.feed_reads,
            Usage: self.usages,
            HostilePeer: self.hostile,
            Volley: self.volleys,
            BystanderChange: self.bystander_changes,
            Leadership: self.leaderships,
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

    def is_alone(self, fault: Fault) -> bool:
        """Return whether no other fault was active during a fault, nor shortly before it."""
        return not any(
            other.begun < fault.healing and fault.begun < other.healed + RECOVERY_S
            for other in self.faults
            if other is not fault
        )

    def of(self, op: Op, *outcomes: Outcome) -> list[Call]:
        """Return the calls of one operation, optionally only those with these outcomes."""
        return [
            call
            for call in self.calls
            if call.op is op and (not outcomes or call.outcome in outcomes)
        ]
