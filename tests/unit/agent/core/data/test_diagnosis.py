"""When an unreachable peer is reported, and with which cause."""

import ipaddress
import random
from dataclasses import replace

import pytest

from support.core_control import EPOCH
from support.sim.agents.keys import key_of
from wgmap.addresses import Endpoint
from wgmap.wg.interface import PeerState
from wgmap_agent.core.context import Context
from wgmap_agent.core.data.agreement import Step, Sync
from wgmap_agent.core.data.diagnosis import SEARCH_S, diagnose
from wgmap_agent.core.data.tunnel import Event, OwnEnd, Tunnel
from wgmap_agent.core.problems import Problem
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Attachment, Mapping

SETTINGS = Settings()
OWN_KEY, KEY = (key_of(number).public for number in (1, 2))
DIRECT = Endpoint(ipaddress.ip_address("192.0.2.1"), 51820)
RELAY = Endpoint(ipaddress.ip_address("fd00:1::7"), 51820)
MAPPING = Mapping(KEY, (DIRECT,), {ipaddress.ip_network("10.66.2.1/32"): 1}, 3600.0, 0.0)


def tunnel_after(*events: Event, mapping: Mapping = MAPPING) -> Tunnel:
    context = Context(SETTINGS, random.Random(1), EPOCH)
    attachment = Attachment(relays={RELAY.address.packed[:8]})
    tunnel = Tunnel(context, attachment, OwnEnd(OWN_KEY, is_restricted=False), mapping, 0.0)
    for event in events:
        tunnel.on(event, 0.0)
    return tunnel


def problem_of(tunnel: Tunnel, now: float = 10.0) -> Problem:
    problem = diagnose(now, tunnel, SETTINGS)
    assert problem is not None
    return problem


def silent_tunnel() -> Tunnel:
    tunnel = tunnel_after(Event.PACKET, Event.SESSION)
    tunnel.on_interface_dump(PeerState(KEY, DIRECT, (), 0, EPOCH, 0, 1000), 1.0, 1.0)
    return tunnel


@pytest.mark.parametrize(
    "events",
    [
        pytest.param((), id="idle"),
        pytest.param((Event.LOST, Event.REKEYED), id="idle while our key changes"),
        pytest.param((Event.CONTACT,), id="only the peer has packets"),
        pytest.param((Event.PACKET, Event.SESSION), id="up"),
        pytest.param((Event.PACKET, Event.SESSION, Event.EXPIRED), id="expired"),
        pytest.param(
            (Event.PACKET, Event.SESSION, Event.PACKET, Event.EXPIRED),
            id="expired after a late packet",
        ),
    ],
)
def test_an_unreachable_peer_without_waiting_packets_is_not_reported(
    events: tuple[Event, ...],
) -> None:
    assert diagnose(60.0, tunnel_after(*events), SETTINGS) is None


def test_a_reset_that_the_peer_begins_and_abandons_is_not_reported() -> None:
    tunnel = tunnel_after()
    tunnel.on_sync(0.0, Sync(4, 0, Step.OFF))
    tunnel.on_sync(0.01, Sync(4, tunnel.handshake.agreement.ours, Step.OFF))
    assert tunnel.peer() is None
    tunnel.on_interface_dump(None, 0.02, 0.02)
    assert diagnose(4.0, tunnel, SETTINGS) is None


def test_a_pending_tunnel_becomes_a_problem_after_a_while() -> None:
    tunnel = tunnel_after(Event.PACKET)
    assert diagnose(SETTINGS.quiet_s, tunnel, SETTINGS) is None
    problem = problem_of(tunnel)
    assert (problem.peer, problem.since_s) == ("10.66.2.1", 10.0)
    assert f"does not answer at {DIRECT}" in problem.what
    assert "control.relay" in problem.fix


def test_the_report_of_an_unreachable_peer_uses_the_peers_name() -> None:
    problem = problem_of(tunnel_after(Event.PACKET, mapping=replace(MAPPING, name="printer")))
    assert problem.peer == "printer"
    assert problem.what.startswith("printer cannot be reached")


def test_a_peer_that_is_silent_on_the_relay_too_is_probably_off() -> None:
    mapping = replace(MAPPING, endpoints=(DIRECT, RELAY))
    problem = problem_of(tunnel_after(Event.PACKET, mapping=mapping))
    assert f"neither at {DIRECT} nor through the relay" in problem.what
    assert "switched off" in problem.fix


def test_a_firewall_is_suspected_if_the_agent_is_heard_but_no_handshake_completes() -> None:
    tunnel = tunnel_after(Event.PACKET)
    tunnel.on_message(1.0)
    assert "firewall" in problem_of(tunnel).fix


def test_a_silent_tunnel_becomes_a_problem_after_all_endpoints_were_tried() -> None:
    tunnel = silent_tunnel()
    assert diagnose(SETTINGS.quiet_s + SEARCH_S, tunnel, SETTINGS) is None
    assert problem_of(tunnel).since_s == 10.0


def test_one_way_traffic_is_not_reported_if_the_peers_agent_answers() -> None:
    tunnel = silent_tunnel()
    tunnel.on_message(3.5)
    assert diagnose(10.0, tunnel, SETTINGS) is None
