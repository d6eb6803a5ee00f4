"""Answers agents' status reports with their assignments, and records the reports in the log.

``wgmap.protocol.assignments`` defines the messages. A report is written to the log only if it is
about the current assignment and differs from the recorded one, and then in a batch with others.
Nothing waits for that commit, because the agent repeats its report until an answer shows it.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from math import inf

from wgmap.identifiers import TenantId
from wgmap.protocol.assignments import Notice, ReportAnswer, decode_report, encode
from wgmap_cluster.peer_config.agent_config import assignment, is_outdated
from wgmap_cluster.responder.actions import UNAWAITED, Action, RejectedError, Send
from wgmap_cluster.responder.limits import MAX_REPORT_BYTES
from wgmap_cluster.responder.log_gate import LogGate
from wgmap_cluster.responder.stream_consumer import StreamConsumer
from wgmap_cluster.runtime.rate_limit import has_capacity
from wgmap_cluster.state import commands
from wgmap_cluster.state.commands import MAX_REPORTS, RecordReports
from wgmap_cluster.state.prefixes import is_prefix
from wgmap_cluster.state.rows import HostReport, Peer
from wgmap_cluster.stream.messages import Propose, Source

BATCH_INTERVAL_S = 0.1
MAX_WAITING = 8 * MAX_REPORTS  # for the next batches; further reports are recorded when repeated


class Reports:
    """Answers agents' status reports with their assignments, and logs the changed reports."""

    def __init__(self, consumer: StreamConsumer, gate: LogGate) -> None:
        self._consumer = consumer
        self._gate = gate
        self._waiting: dict[bytes, HostReport] = {}  # by control address
        self._waiting_by_tenant = Counter[TenantId]()
        self._next_batch_at = 0.0

    def serve(self, peer: Peer, data: bytes, source: Source, now: float) -> Iterator[Action]:
        """Answer an agent's status report with its assignment, even if it is suspended.

        A changed report is queued for the log. Raises RejectedError.
        """
        if len(data) > MAX_REPORT_BYTES or not peer.control_key:
            raise RejectedError("malformed")
        try:
            report = decode_report(data)
        except ValueError as error:
            raise RejectedError("malformed") from error
        if not all(map(is_prefix, report.routes)):
            raise RejectedError("malformed")
        if not self._consumer.is_authoritative(now):
            raise RejectedError("report_no_lease", peer.name)
        tables = self._consumer.tables
        assigned = assignment(peer, tables)
        row = HostReport(
            report.version, report.routes, report.digest, report.refusal, report.tenant
        )
        is_current = report.digest == assigned.digest()
        is_recorded = is_current and row == peer.report
        own_reports = self._waiting_by_tenant[peer.tenant]
        fits = has_capacity(MAX_WAITING, len(self._waiting), own_reports)
        if is_current and not is_recorded and fits and self._passes_gate(peer, row, now):
            self._waiting_by_tenant[peer.tenant] += peer.control_address not in self._waiting
            self._waiting[peer.control_address] = row
        answer = ReportAnswer(report.nonce, tables.cluster.id, tables.index, assigned, is_recorded)
        yield Send(source, encode(answer))

    def _passes_gate(self, peer: Peer, report: HostReport, now: float) -> bool:
        command = RecordReports(((peer.control_address, report),))
        with suppress(commands.RefusedError):
            return self._gate.admits(command, peer.tenant, peer.number, now)
        return False

    def answer_suspended(self, peer: Peer, source: Source) -> list[Action]:
        """Answer a suspended agent's datagram with a bare notice, to keep its control tunnel up."""
        return [Send(source, encode(Notice(is_outdated(peer, self._consumer.tables))))]

    def tick(self, now: float) -> Iterator[Action]:
        """Propose the agents' queued status reports to the log, if their batch is due."""
        if now < self.next_due():
            return
        self._next_batch_at = now + BATCH_INTERVAL_S
        waiting = iter(self._waiting.items())
        self._waiting = {}
        self._waiting_by_tenant.clear()
        while batch := tuple(islice(waiting, MAX_REPORTS)):
            yield Propose(UNAWAITED, RecordReports(batch))

    def next_due(self) -> float:
        """Return the time at which ``tick`` has work to do, or infinity."""
        return self._next_batch_at if self._waiting and self._consumer.is_attached else inf
