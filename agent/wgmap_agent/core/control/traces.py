"""Traced lookups, by which an operator sees how each map server handles a request.

A traced Map-Request goes to every server once. Each server sends the Map-Reply, and then a report
in a Map-Notify (``wgmap.lisp.sync_token``). Neither changes any tunnel. A server that does not
reply is tested for liveness, so that ``status`` agrees with what the operator has just seen.
"""

from dataclasses import dataclass

from wgmap.addresses import IPAddress, host_prefix
from wgmap.lisp.messages import MapNotify, MapReply, Record
from wgmap.lisp.sync_token import TRACED, Report
from wgmap.protocol.trust import RejectionReason
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.lookups import is_authoritative
from wgmap_agent.core.control.map_requests import RequestEncoder
from wgmap_agent.core.control.records import RecordReader
from wgmap_agent.core.control.servers import UNRESPONSIVE_S, Server, Servers
from wgmap_agent.core.schedule import BoundedDict

MAX_TRACED_LOOKUPS = 8  # Answers to older ones are ignored.


@dataclass(slots=True)
class Trace:
    """One server's handling of a traced lookup. Fields are None until its messages arrive."""

    name: str  # of the server
    asked_at: float
    records: tuple[Record, ...] = ()
    answered_s: float | None = None  # from the request to the reply
    authoritative: bool | None = None
    index: int | None = None  # the last log entry that the reply accounts for
    notified_s: float | None = None  # from the request's arrival to the peer's notification
    acknowledged_s: float | None = None  # from the request's arrival to the peer's acknowledgement
    rejection: RejectionReason | None = None  # of the records' proof, in a signed tenant
    is_proven: bool = False  # The records have a valid proof.


class Traces:
    """The most recent traced lookups."""

    def __init__(
        self, context: Context, servers: Servers, encoder: RequestEncoder, reader: RecordReader
    ) -> None:
        self._timers = context.timers
        self._servers = servers
        self._encoder = encoder
        self._reader = reader
        self._by_nonce = BoundedDict[int, dict[Server, Trace]](MAX_TRACED_LOOKUPS)

    def start(self, now: float, eid: IPAddress, nonce: int) -> tuple[Trace, ...]:
        """Look up an overlay address at every server. The traces are updated as answers arrive."""
        request = self._encoder.encode(host_prefix(eid), nonce)
        traces = {server: Trace(server.info.name, now) for server in self._servers.order(now)}
        self._by_nonce[nonce] = traces
        for server in traces:
            self._servers.send(server, request, since=TRACED)
        self._timers.call_at(now + UNRESPONSIVE_S, self._ping_silent, nonce)
        return tuple(traces.values())

    def _ping_silent(self, now: float, nonce: int) -> None:
        # The silence alone proves nothing, because a refresh waits for the leader.
        for server in self._servers.all:
            trace = self._find(server, nonce)
            if trace is not None and trace.answered_s is None:
                self._servers.ping(now, server)

    def on_reply(self, now: float, server: Server, reply: MapReply) -> bool:
        """Record a Map-Reply, and return whether it answers a traced lookup."""
        trace = self._find(server, reply.nonce)
        if trace is None:
            return False
        trace.answered_s = now - trace.asked_at
        trace.records = reply.records
        trace.rejection = self._reader.rejection(now, reply.records)
        trace.is_proven = trace.rejection is None and self._reader.needs_proof(reply.records)
        trace.authoritative = is_authoritative(reply, trace.answered_s)
        return True

    def on_notify(self, server: Server, notify: MapNotify) -> None:
        """Record a Map-Notify if it is a server's account of how it handled a traced lookup."""
        trace = self._find(server, notify.nonce)
        if trace is None or notify.xtr is None:
            return
        report = Report.of(notify.xtr)
        if report is not None:
            trace.index = report.index
            trace.notified_s = report.notified
            trace.acknowledged_s = report.acknowledged

    def _find(self, server: Server, nonce: int) -> Trace | None:
        traces = self._by_nonce.get(nonce)
        return None if traces is None else traces.get(server)
