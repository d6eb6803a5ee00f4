"""The in-memory history of a chaos run, finished or in progress."""

from collections import defaultdict
from dataclasses import dataclass, field
from math import inf
from typing import Any

from wgmap_chaos.history.effect import Effect
from wgmap_chaos.history.packets import PacketLog
from wgmap_chaos.history.records import (
    Abort,
    Attempt,
    Call,
    DeviceDump,
    Digest,
    Fault,
    FeedRead,
    Final,
    Flow,
    HostilePeer,
    Late,
    Leadership,
    Load,
    Logged,
    NameQuery,
    Op,
    Outcome,
    Packets,
    Record,
    RepeatedHandshake,
    Resets,
    Round,
    Run,
    Sample,
    ServerLoad,
    Session,
    Stage,
    Subscribed,
    TunnelKeys,
    Unlocked,
    Usage,
    Vanished,
    Volley,
)


@dataclass
class History:
    """The records of a chaos run, grouped by type, each group in file order."""

    runs: list[Run] = field(default_factory=list)
    rounds: list[Round] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    stages: list[Stage] = field(default_factory=list)
    aborts: list[Abort] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    attempts: list[Attempt] = field(default_factory=list)
    lates: list[Late] = field(default_factory=list)
    flows: dict[str, PacketLog] = field(default_factory=dict)  # by name
    name_queries: list[NameQuery] = field(default_factory=list)
    feed_reads: list[FeedRead] = field(default_factory=list)
    usages: list[Usage] = field(default_factory=list)
    hostile: list[HostilePeer] = field(default_factory=list)
    volleys: list[Volley] = field(default_factory=list)
    leaderships: list[Leadership] = field(default_factory=list)
    dumps: list[DeviceDump] = field(default_factory=list)
    repeated_handshakes: list[RepeatedHandshake] = field(default_factory=list)
    resets: list[Resets] = field(default_factory=list)
    tunnel_keys: list[TunnelKeys] = field(default_factory=list)
    unlocks: list[Unlocked] = field(default_factory=list)
    sessions: list[Session] = field(default_factory=list)
    loads: list[Load] = field(default_factory=list)
    subscribed: list[Subscribed] = field(default_factory=list)
    samples: list[Sample] = field(default_factory=list)
    server_loads: list[ServerLoad] = field(default_factory=list)
    vanished: list[Vanished] = field(default_factory=list)
    logged: list[Logged] = field(default_factory=list)
    finals: list[Final] = field(default_factory=list)
    digests: list[Digest] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._calls_by_op = defaultdict[Op, list[Call]](list)
        self._lists: dict[type, list[Any]] = {
            Run: self.runs,
            Round: self.rounds,
            Fault: self.faults,
            Stage: self.stages,
            Abort: self.aborts,
            Attempt: self.attempts,
            Late: self.lates,
            NameQuery: self.name_queries,
            FeedRead: self.feed_reads,
            Usage: self.usages,
            HostilePeer: self.hostile,
            Volley: self.volleys,
            Leadership: self.leaderships,
            DeviceDump: self.dumps,
            RepeatedHandshake: self.repeated_handshakes,
            Resets: self.resets,
            TunnelKeys: self.tunnel_keys,
            Unlocked: self.unlocks,
            Session: self.sessions,
            Load: self.loads,
            Subscribed: self.subscribed,
            Sample: self.samples,
            ServerLoad: self.server_loads,
            Vanished: self.vanished,
            Logged: self.logged,
            Final: self.finals,
            Digest: self.digests,
        }

    def add(self, record: Record) -> None:
        """Append a record. A ``Flow`` must come before its ``Packets``."""
        match record:
            case Call():
                self.calls.append(record)
                self._calls_by_op[record.op].append(record)
            case Flow():
                self.flows[record.name] = PacketLog(record)
            case Packets():
                for name, sent in record.sent.items():
                    self.flows[name].sent += sent
                for name, arrived in record.arrived.items():
                    self.flows[name].arrived.update(arrived)
            case _:
                self._lists[type(record)].append(record)

    @property
    def run(self) -> Run:
        """The header record with the run's parameters; raises ValueError if it is missing."""
        if not self.runs:
            msg = "a history without its first line"
            raise ValueError(msg)
        return self.runs[0]

    def of(self, op: Op, *outcomes: Outcome) -> list[Call]:
        """Return the recorded requests of one type, such as lookups, optionally by outcome."""
        return [call for call in self._calls_by_op[op] if not outcomes or call.outcome in outcomes]

    def faults_of(self, number: int) -> list[Fault]:
        """Return the faults that were injected together in one numbered round of the chaos run."""
        return [fault for fault in self.faults if fault.round == number]

    def name_of(self, number: int) -> str:
        """Return the name of a round, which consists of those of its faults."""
        return " + ".join(fault.name for fault in self.faults_of(number))

    def effects_of(self, number: int) -> list[Effect]:
        """Return the damage that each fault of one round of the chaos run is allowed to cause."""
        return [fault.effect for fault in self.faults_of(number)]

    def effects_during(self, since: float, until: float) -> list[Effect]:
        """Return the damage that faults may cause, for the rounds that overlap a period."""
        rounds = (each for each in self.rounds if each.begun <= until and since <= each.ended)
        return [effect for each in rounds for effect in self.effects_of(each.number)]

    def healing_of(self, fault: Fault) -> float:
        """Return when the healing of a fault began, or infinity if the fault is still active."""
        holds = (stage for stage in self.stages if stage.is_hold and stage.round == fault.round)
        return next((hold.ended for hold in holds), inf)

    @property
    def declared_until(self) -> float:
        """The end time of the last completed round of faults.

        Later records cannot be judged, because an aborted round's faults may not be recorded.
        """
        return self.rounds[-1].ended if self.rounds else self.run.begun
