"""The agent retransmits its report to the map servers until it is committed."""

import random

from support.core_control import EPOCH, IDENTITY
from wgmap.identifiers import DEFAULT_TENANT, PeerId
from wgmap.protocol.assignments import Assignment, Notice, Report, ReportAnswer, decode_report
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.records import RecordReader
from wgmap_agent.core.control.reports import Reports
from wgmap_agent.core.control.retries import RetrySchedule
from wgmap_agent.core.control.servers import Servers
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Attachment, Saved

ASSIGNED = Assignment(
    "a1", DEFAULT_TENANT, PeerId(1), suspended=False, prefixes=(), overlay=(), domain=""
)


def test_a_report_is_repeated_until_it_is_recorded_and_after_a_notice() -> None:
    context = Context(Settings(), random.Random(1), EPOCH)
    saved = Saved()
    attachment = Attachment()
    records = RecordReader(context, IDENTITY, saved, attachment)
    servers = Servers(context, IDENTITY, saved, attachment, records)
    reports = Reports(context, RetrySchedule(context, servers))
    sent = context.replies.datagrams

    def run(until: float) -> None:
        while (now := context.timers.deadline()) <= until:
            context.timers.run_next(now)

    reports.set(0.0, Report(0, "1.0"))
    run(10.0)
    assert {address for address, _ in sent} == {info.control_address for info in IDENTITY.servers}
    nonce = decode_report(sent[0][1]).nonce
    server = servers.all[-1]
    answer = ReportAnswer(nonce, b"", 1, ASSIGNED, is_recorded=True)
    reports.on_message(10.0, server, ReportAnswer(nonce + 1, b"", 1, ASSIGNED, is_recorded=True))
    reports.on_message(10.0, server, answer)
    assert context.effects.answers == [answer]
    sent.clear()
    reports.on_message(10.0, server, Notice(is_outdated=False))
    run(100.0)
    assert sent == []
    reports.on_message(100.0, server, Notice())
    run(100.0)
    assert [address for address, _ in sent] == [server.info.control_address]
