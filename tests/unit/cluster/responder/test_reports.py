"""The responder tells agents their settings, records their reports, and asks for new ones."""

import dataclasses

import pytest
from msgspec.structs import replace

from support.builders.tables import (
    NONCE,
    Network,
    control,
    enrolled,
    mapped,
    prefix,
    request,
    sent,
    told,
    unmapped,
)
from support.fakes.responder import map_register
from wgmap.identifiers import PackedPrefix, PeerNumber, TenantId
from wgmap.lisp import codec
from wgmap.lisp.messages import MapRegister
from wgmap.lisp.sync_token import NOTHING_HELD, OF_REGISTRATION, UNKNOWN, SyncToken
from wgmap.protocol.assignments import (
    MESSAGE,
    Notice,
    Report,
    ReportAnswer,
    decode_to_agent,
    encode,
)
from wgmap_cluster.peer_config.agent_config import assignment
from wgmap_cluster.responder.actions import Action
from wgmap_cluster.responder.notifier import BROADCAST_RATE
from wgmap_cluster.state import peers
from wgmap_cluster.state.commands import RecordReports
from wgmap_cluster.state.rows import HostReport, Peer, Tenant
from wgmap_cluster.stream.messages import Propose


def messages(actions: list[Action]) -> list[tuple[str, ReportAnswer | Notice]]:
    ours = (send for send in sent(actions) if send.datagram.startswith(MESSAGE))
    return [(send.destination[0], decode_to_agent(send.datagram)) for send in ours]


def ask(network: Network, digest: bytes = b"") -> ReportAnswer:
    ((_, answer),) = messages(network.send("a1", encode(Report(7, "1.0", digest=digest))))
    assert isinstance(answer, ReportAnswer)
    return answer


def commit(network: Network) -> int:
    """Commit the reports that are proposed within a second, and return the number of entries."""
    proposals = [action for action in told(network.tick(1.0)) if isinstance(action, Propose)]
    for proposal in proposals:
        assert isinstance(proposal.command, RecordReports)
        network.change(
            *peers.record_reports(network.service.consumer.tables, proposal.command).rows
        )
    return len(proposals)


def up_to_date(network: Network, peer: Peer) -> Peer:
    digest = assignment(peer, network.service.consumer.tables).digest()
    return replace(peer, report=HostReport("1.0", (), digest, ""))


def test_only_a_new_report_about_the_current_settings_is_written() -> None:
    network = Network(enrolled("a1"))
    first = ask(network)
    assert (first.nonce, first.assignment.name, first.is_recorded) == (7, "a1", False)
    assert commit(network) == 0
    for _ in range(5):
        assert not ask(network, first.assignment.digest()).is_recorded
    assert commit(network) == 1
    assert ask(network, first.assignment.digest()).is_recorded
    assert commit(network) == 0
    assert network.service.consumer.tables.peers[PeerNumber(1)].revision == 1


def test_a_server_without_a_lease_sends_no_assignment() -> None:
    network = Network(enrolled("a1"))
    network.lease(0.0)
    assert network.send("a1", encode(Report(7, "1.0"))) == []


@pytest.mark.parametrize(
    "report",
    [
        Report(0, "1.0\x1b[2J"),
        Report(0, "1" * 33),
        Report(0, "1.0", refusal="one\ntwo"),
        Report(0, "1.0", routes=(PackedPrefix(bytes((8, 10, 0, 0, 1))),)),
        Report(0, "1.0", routes=(prefix("10.0.0.0/8"),) * 17),
    ],
)
def test_a_hostile_report_is_dropped(report: Report) -> None:
    network = Network(enrolled("a1"))
    assert network.send("a1", encode(report)) == []
    assert network.service.counters["rejected.malformed"] == 1


def test_a_notice_is_retransmitted_until_the_agent_reports_its_new_assignment() -> None:
    network = Network(enrolled("a1"), enrolled("a2"))
    peer = up_to_date(network, enrolled("a1"))
    assert messages(network.change(peer)) == []
    changes = replace(peer, name="new"), replace(enrolled("a2"), name="never-reported")
    assert messages(network.change(*changes)) == [(control("a1"), Notice())]
    assert len(messages(network.tick(3.5))) == 2
    ask(network, ask(network).assignment.digest())
    commit(network)
    assert messages(network.tick(100.0)) == []


def test_even_a_refused_registration_triggers_a_lost_notice_again() -> None:
    network = Network(replace(enrolled("a1"), report=HostReport("1.0", (), b"outdated", "")))
    assert messages(network.send("a1", b"\x30")) == [(control("a1"), Notice())]


def test_an_agent_whose_key_was_enrolled_again_is_asked_to_report() -> None:
    network = Network(enrolled("a1"))
    outdated = codec.decode(map_register(1, "10.66.9.9/32", ttl=0))
    assert isinstance(outdated, MapRegister)
    token = SyncToken(UNKNOWN, NOTHING_HELD, OF_REGISTRATION)
    data = codec.encode(dataclasses.replace(outdated, xtr=token.xtr()))
    assert messages(network.send("a1", data)) == [(control("a1"), Notice())]


@pytest.mark.slow
@pytest.mark.parametrize(
    "changed", [Tenant(TenantId(1), domain="acme"), Tenant(TenantId(1), name="acme")]
)
def test_notices_of_a_tenants_new_settings_are_paced_and_stay_in_the_tenant(
    changed: Tenant,
) -> None:
    rate, burst = BROADCAST_RATE
    count = burst + int(rate)
    network = Network(Tenant(TenantId(1)), Tenant(TenantId(2)))
    rows = [enrolled(f"a{number}", tenant=TenantId(1)) for number in range(256, 256 + count)]
    network.change(
        *(up_to_date(network, row) for row in (*rows, enrolled("a1", tenant=TenantId(2))))
    )
    early = messages(network.change(changed) + network.tick(0.5))
    assert burst <= len(early) < count
    asked = {address for address, _ in early + messages(network.tick(1.0))}
    assert asked == {control(row.name) for row in rows}


def test_a_suspended_agent_learns_only_of_its_suspension() -> None:
    network = Network(enrolled("a1"), enrolled("a2"), mapped("a2", "10.66.2.0/24"))
    network.change(up_to_date(network, replace(enrolled("a1"), suspended=True)))
    assert ask(network).assignment.suspended
    actions = network.send("a1", request("10.66.2.1/32"))
    assert len(actions) == 1
    assert messages(actions) == [(control("a1"), Notice(is_outdated=False))]


def test_a_moved_agent_gets_no_more_notifications_from_its_former_tenant() -> None:
    network = Network(
        Tenant(TenantId(1)), enrolled("a1"), enrolled("a2"), mapped("a2", "10.66.2.0/24")
    )
    network.ask("a1", "10.66.2.1/32", "10.66.3.1/32", nonce=NONCE & 0xFF)
    assert sent(network.change(mapped("a2", "10.66.2.0/24", version=2))), "it is not acknowledged"
    actions = network.change(enrolled("a1", tenant=TenantId(1)))
    actions += network.change(enrolled("a3"), mapped("a3", "10.66.3.0/24"))
    actions += network.change(unmapped("10.66.2.0/24"), enrolled("a2", tenant=TenantId(1)))
    assert sent(actions + network.tick(60.0)) == []
