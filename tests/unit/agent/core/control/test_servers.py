"""The agent's view of the map servers: their list, liveness, and order of preference."""

from collections import Counter
from dataclasses import replace
from ipaddress import IPv6Address, ip_address

import pytest

from support.builders.endpoints import first_endpoint
from support.core_control import (
    CONTACT,
    IDENTITY,
    LOW_KEY,
    SERVERS,
    TARGET,
    Control,
    handshakes,
    info,
    locator,
    mark,
    net,
    record,
    revocation,
)
from wgmap.addresses import Endpoint, HostPort, expand, host_prefix
from wgmap.identifiers import TenantId
from wgmap.lisp import codec
from wgmap.lisp.messages import Eid, Locator, MapNotify, MapNotifyAck, MapReply, MapRequest, Record
from wgmap.lisp.sync_token import NOTHING_HELD, UNKNOWN, SyncToken
from wgmap_agent.core.control.servers import SERVER_LIST
from wgmap_agent.core.types import Interface, Saved, ServerInfo

FIRST, SECOND = b"first incarnatio", b"second incarnati"


def row(server: ServerInfo, **fields: object) -> Record:
    """Return the record of a map server in the cluster's list of servers."""
    literals = expand(server.endpoints, {})
    locators = tuple(Locator(*endpoint, server.control_key) for endpoint in literals)
    values: dict[str, object] = {"ttl_minutes": 60, "authoritative": True, **fields}
    eid = Eid(host_prefix(server.control_address), IDENTITY.tenant)
    return Record(eid, locators, **values)


def names(control: Control) -> set[str]:
    return {one.name for one in control.servers.status(0.0)}


def quiet() -> Control:
    """An agent that does not look the list of servers up."""
    control = Control()
    control.subscriptions.unsubscribe(SERVER_LIST)
    return control


# ----------------------------------------------------------------------------------------- messages


def test_datagrams_from_unknown_sources_and_invalid_messages_are_dropped_and_counted() -> None:
    control = Control()
    data = codec.encode(MapReply(1, (record(),)))
    assert control.servers.received(0.0, IPv6Address("fd77:676d:6170::bb"), data) is None
    assert control.servers.received(0.0, SERVERS[0].control_address, b"rubbish") is None
    ack = codec.encode(MapNotifyAck(1, ()))
    assert control.servers.received(0.0, SERVERS[0].control_address, ack) is None
    assert control.counters == {
        "datagram_unknown_source": 1,
        "datagram_malformed": 1,
        "datagram_unexpected_type": 1,
    }


def test_a_notification_is_acknowledged_with_the_current_sync_token() -> None:
    control = Control(saved=Saved(revocation=7))
    control.subscriptions.unsubscribe(SERVER_LIST)
    control.receive(0.0, "ms1", MapNotify(99, (revocation(),), xtr=mark(9, 7, FIRST).xtr()))
    assert not control.sent()  # The ACK can wait; messages that packets wait for cannot.
    control.on_timer(0.005)
    ((name, ack),) = control.sent()
    assert isinstance(ack, MapNotifyAck)
    assert (name, ack.nonce) == ("ms1", 99)
    assert ack.xtr is not None
    assert SyncToken.of(ack.xtr) == mark(9, 0, FIRST)
    control.receive(0.1, "ms2", MapNotify(98, (record(),)))
    control.on_timer(0.105)
    assert [type(one.message) for one in control.sent()] == [MapNotifyAck]


def test_each_server_gets_its_own_incarnation_and_the_last_revocation() -> None:
    control = Control()
    control.receive(0.0, "ms1", MapNotify(99, (), xtr=mark(4, 4, FIRST).xtr()))
    control.sent()
    control.lookups.start(0.1, TARGET, CONTACT)
    marks = {name: SyncToken.of(one.xtr) for name, one in control.requests() if one.xtr}
    assert marks == {"ms1": mark(4, 0, FIRST), "ms2": mark(4), "ms3": mark(4)}
    control = Control()
    control.lookups.start(0.1, TARGET, CONTACT)
    assert {SyncToken.of(one.xtr) for _, one in control.requests() if one.xtr} == {
        SyncToken(UNKNOWN, NOTHING_HELD)
    }


# --------------------------------------------------------------------------------------- preference


def test_agents_spread_their_preference_over_equally_good_servers() -> None:
    first = [Control(seed=seed).order(0.0)[0] for seed in range(300)]
    assert min(first.count(one.name) for one in SERVERS) > 60


def test_a_silent_server_is_ranked_last_and_is_unresponsive_after_a_second() -> None:
    control = Control()
    best = control.measured(0.04)
    control.lookups.start(1.0, TARGET, CONTACT + 5)
    assert control.order(1.05)[0] == best
    assert control.order(1.09)[-1] == best
    assert control.order(1.09)[0] != best
    assert not control.server(best).unresponsive
    control.run(1.0, 2.4)
    assert control.server(best).unresponsive
    assert control.counters["server_unreachable"] == 3  # the others were asked after it
    assert control.servers.is_alone
    control.receive(3.0, best, MapReply(3, ()))
    assert control.servers.responsive(3.0) == [control.server(best)]
    assert not control.servers.is_alone


def test_servers_with_a_long_rtt_are_ranked_last() -> None:
    control = Control()
    control.measured(0.02, 0.03, 0.2)
    assert control.order(1.0)[-1] == "ms3"


def test_a_reply_delayed_by_a_handshake_restart_or_retransmission_is_no_rtt_sample() -> None:
    control = quiet()
    one = control.server("ms1")
    assert one.rtt is None
    for nonce, took in ((1, 0.3), (2, 2.0), (3, 0.04)):  # a handshake, its restart, the way
        now = 10.0 * nonce
        control.servers.ask(now, one, bytes(24), nonce)
        control.receive(now + took, "ms1", MapReply(nonce, ()))
    assert one.rtt == pytest.approx(0.04)
    control.servers.ask(50.0, one, bytes(24), 5)
    control.servers.ask(50.1, one, bytes(24), 5)
    control.receive(50.14, "ms1", MapReply(5, ()))  # to either (Karn)
    assert one.rtt == pytest.approx(0.04)


# ----------------------------------------------------------------------------------- their tunnels


def resets(control: Control) -> dict[str, int]:
    """Return how often each control tunnel was reset."""
    found = {}
    for one in SERVERS:
        peer = control.servers.peers()[Interface.CONTROL, one.control_key]
        found[one.name] = peer.reset
    return found


def test_a_silent_control_tunnel_is_reset_after_one_second_and_then_with_backoff() -> None:
    control = Control()
    control.lookups.start(0.0, TARGET, CONTACT + 5)
    control.run(0.0, 0.9)
    assert set(resets(control).values()) == {0}
    control.run(0.9, 1.1)
    assert set(resets(control).values()) == {1}
    control.run(1.1, 600.0)
    assert all(15 < count < 30 for count in resets(control).values())


def idle(control: Control, start: int, end: int, alive: set[str]) -> Counter[str]:
    """Let time pass while WireGuard works on all servers; count the pings and the checks."""
    counts = Counter[str]()
    for at in range(start, end):
        control.servers.on_interface_dump(at, handshakes(at // 20 * 20, *SERVERS))
        for name, message in control.sent():
            counts["pings"] += isinstance(message, MapRequest)
            if name in alive and isinstance(message, MapRequest):
                control.receive(at, name, MapReply(message.nonce, ()))
        control.on_timer(at)
        counts["checks"] += control.answer_checks(at, alive)
    return counts


def test_a_dead_server_whose_wireguard_still_runs_is_unresponsive_until_it_answers() -> None:
    control = quiet()
    control.measured()
    control.subscriptions.start(1.0)
    idle(control, 1, 600, {"ms1", "ms2"})
    assert [control.server(one.name).unresponsive for one in SERVERS] == [False, False, True]
    assert (control.servers.status(600.0)[2].last_response_s or 0) > 590
    idle(control, 600, 640, {"ms1", "ms2", "ms3"})
    assert len(control.servers.responsive(640.0)) == 3


def test_a_server_that_ignores_a_trace_is_tested_for_liveness() -> None:
    control = quiet()
    control.measured()
    control.traces.start(1.0, TARGET.network_address, CONTACT + 5)
    control.sent()
    control.receive(1.1, "ms1", MapReply(CONTACT + 5, (record(),)))
    control.run(1.1, 2.0)
    pings = dict(control.requests(None))
    assert set(pings) == {"ms2", "ms3"}
    assert pings["ms2"].records[0].eid.prefix == net("fd77:676d:6170::2/128")
    control.receive(2.1, "ms2", MapReply(pings["ms2"].nonce, ()))  # It has only lacked a leader.
    control.run(2.1, 4.0)
    assert [server.unresponsive for server in control.servers.all] == [False, False, True]


def test_an_idle_agent_only_checks_at_each_server_and_resets_no_control_tunnel() -> None:
    control = quiet()
    control.measured()
    control.sent()
    control.subscriptions.start(1.0)
    counts = idle(control, 1, 1000, {"ms1", "ms2", "ms3"})
    assert counts["pings"] == 0
    assert 3 * 3 <= counts["checks"] <= 3 * 5
    assert set(resets(control).values()) == {0}


def test_the_control_interface_is_polled_within_a_second_to_detect_foreign_changes() -> None:
    control = Control()
    control.measured()
    polls = 0
    for at in range(6000):
        control.on_timer(at / 10)
        polls += Interface.CONTROL in control.context.effects.poll
        control.context.effects.poll.clear()
    assert 700 <= polls <= 750


# --------------------------------------------------------------------------------- which there are


def test_the_list_of_servers_is_looked_up_and_followed() -> None:
    control = Control()
    control.run(0.0, 0.05)
    requests = control.requests(IDENTITY.control_prefix)
    assert {name for name, _ in requests} == {"ms1", "ms2", "ms3"}
    new = info(4)
    moved = replace(SERVERS[1], endpoints=(HostPort("192.0.2.4", 9),))
    reply = MapReply(requests[0][1].nonce, tuple(map(row, (new, SERVERS[0], moved))))
    assert control.receive(0.06, "ms1", reply) is None
    assert names(control) == {"ms1", "ms2", str(new.control_address)}
    peers = control.servers.peers()
    assert len(peers) == 3
    peer = peers[Interface.CONTROL, moved.control_key]
    assert peer.endpoint == first_endpoint(moved)
    assert {one.control_key for one in control.saved.servers} == {
        one.control_key for one in (new, SERVERS[0], moved)
    }
    again = Control(saved=Saved(servers=control.saved.servers))
    assert names(again) == {*names(control), "ms3"}
    control.sent()
    control.receive(2.0, "ms2", MapNotify(5, tuple(map(row, SERVERS))))
    control.on_timer(2.0)
    assert any(isinstance(one.message, MapNotifyAck) for one in control.sent())
    assert (names(control), control.saved.servers) == ({"ms1", "ms2", "ms3"}, ())


@pytest.mark.parametrize(
    "bad",
    [
        row(info(4), ttl_minutes=0),
        replace(row(info(4)), locators=()),
        replace(row(info(4)), eid=Eid(host_prefix(IDENTITY.control_address), TenantId(7))),
        replace(row(info(4)), eid=Eid(host_prefix(info(4).control_address), TenantId(8))),
        replace(row(info(4)), eid=Eid(net("fd77:676d:6170::/96"), TenantId(7))),
        replace(row(info(4)), locators=(locator(key_revoked=True),)),
        replace(row(info(4)), locators=(locator(address="224.0.0.1"),)),
    ],
)
def test_a_list_with_a_record_that_cannot_be_used_changes_nothing(bad: Record) -> None:
    control = Control()
    control.receive(1.0, "ms1", MapNotify(5, (row(SERVERS[0]), bad)))
    assert names(control) == {"ms1", "ms2", "ms3"}
    assert control.counters["server_list_rejected"] == 1


def test_a_non_authoritative_server_list_is_only_a_hint_and_is_not_applied() -> None:
    control = Control()
    control.receive(1.0, "ms1", MapNotify(5, (row(SERVERS[0], authoritative=False),)))
    assert len(names(control)) == 3
    control.sent()
    control.run(1.0, 12.0)
    assert control.requests(IDENTITY.control_prefix)


def test_configured_servers_are_tried_again_when_all_others_are_gone() -> None:
    control = Control()
    control.receive(1.0, "ms1", MapNotify(5, (row(info(4)),)))
    assert len(names(control)) == 1
    control.lookups.start(2.0, TARGET, CONTACT + 5)
    control.run(2.0, 60.0)
    assert len(names(control)) == 4


def test_silent_servers_are_tried_at_both_their_learned_and_configured_endpoints() -> None:
    learnt = tuple(
        replace(info, endpoints=(HostPort(info.endpoints[0].host, 9),)) for info in SERVERS
    )
    control = Control(saved=Saved(servers=learnt))
    control.lookups.start(2.0, TARGET, CONTACT + 5)
    tried = set[Endpoint | None]()
    for second in range(2, 200):
        control.run(second, second + 1)
        tried |= {peer.endpoint for peer in control.servers.peers().values()}
    assert tried == {first_endpoint(info) for info in (*learnt, *SERVERS)}
    assert control.saved.servers == learnt, "until a server says otherwise"


def test_a_configured_server_does_not_take_the_address_of_one_that_replaced_it() -> None:
    replaced = replace(SERVERS[0], control_key=LOW_KEY)
    servers = Control(saved=Saved(servers=(replaced,))).servers.all
    assert [one.info for one in servers] == [replaced, *SERVERS[1:]]


# ------------------------------------------------------------------------------ several endpoints

IPV4, IPV6 = ip_address("192.0.2.11"), ip_address("2001:db8::b")
SIX = Endpoint.parse("[2001:db8::1]:51822")
DUAL = replace(SERVERS[0], endpoints=(*SERVERS[0].endpoints, HostPort.of(SIX)))


def tunnel_endpoint(control: Control) -> Endpoint | None:
    return control.servers.peers()[Interface.CONTROL, DUAL.control_key].endpoint


def test_an_endpoint_of_a_family_that_the_host_lacks_is_learned_for_later() -> None:
    control = Control()
    control.move(0.0, (IPV4,))
    control.receive(1.0, "ms1", MapNotify(5, (row(DUAL),)))
    assert tunnel_endpoint(control) == first_endpoint(DUAL)
    restarted = Control(saved=control.saved)
    restarted.move(0.0, (IPV6,))
    assert tunnel_endpoint(restarted) == SIX
    assert [probe.destination for probe in restarted.probes()] == [SIX]


@pytest.mark.parametrize("is_first_dead", [False, True])
def test_a_tunnel_leaves_an_endpoint_only_if_it_does_not_answer(is_first_dead: bool) -> None:
    control = Control(identity=replace(IDENTITY, servers=(DUAL,)))
    control.move(0.0, (IPV4, IPV6))
    four, six = control.probes()
    control.answer(0.01, six)
    if not is_first_dead:
        control.answer(0.1, four)
    control.run(0.1, 0.5)
    assert tunnel_endpoint(control) == (SIX if is_first_dead else first_endpoint(DUAL))


def test_the_endpoints_of_a_silent_server_are_probed_again() -> None:
    control = Control(identity=replace(IDENTITY, servers=(DUAL,)))
    control.move(0.0, (IPV4, IPV6))
    for probe in control.probes():
        control.answer(0.01, probe)
    control.run(0.01, 60.0)  # The lookup of the list of servers gets no answer.
    assert tunnel_endpoint(control) == first_endpoint(DUAL), (
        "nothing shows that the other one is better"
    )
    control.answer(60.0, next(probe for probe in control.probes() if probe.destination == SIX))
    control.run(60.0, 60.5)
    assert tunnel_endpoint(control) == SIX


def test_the_control_port_applies_to_all_endpoints() -> None:
    control = Control(identity=replace(IDENTITY, servers=(DUAL,), control_port=443))
    control.move(0.0, (IPV4, IPV6))
    assert [probe.destination.port for probe in control.probes()] == [443, 443]


# ---------------------------------------------------------------------------------------- DNS names

NAME = "ms1.example"
NAMED = replace(SERVERS[0], endpoints=(HostPort(NAME, 51822),))
OLD = Endpoint.parse("198.51.100.1:51822")
NEW = Endpoint.parse("198.51.100.2:51822")


def named(saved: Saved | None = None) -> Control:
    """An agent whose only server has a name, which was last resolved to OLD."""
    control = Control(identity=replace(IDENTITY, servers=(NAMED,)), saved=saved)
    control.move(0.0, (IPV4,))
    if saved is None:
        assert tunnel_endpoint(control) is None
        resolve(control, 0.0, OLD)
    return control


def resolve(control: Control, now: float, *endpoints: Endpoint) -> None:
    """Answer the agent's request for the name."""
    assert control.context.effects.resolve == {NAME}
    control.context.effects.resolve.clear()
    control.servers.on_resolved(now, NAME, tuple(endpoint.address for endpoint in endpoints))
    control.dispatch(now)


def test_a_restarted_agent_reaches_a_named_server_while_dns_is_down() -> None:
    restarted = named(named().saved)
    resolve(restarted, 0.1)
    assert tunnel_endpoint(restarted) == OLD


def test_the_name_of_a_silent_server_is_resolved_again() -> None:
    control = named()
    control.run(0.0, 5.0)
    resolve(control, 5.0, NEW)
    assert tunnel_endpoint(control) == NEW
    assert control.saved.resolved == {NAME: (NEW.address,)}


@pytest.mark.parametrize("working", [OLD, NEW])
def test_a_new_address_of_a_servers_dns_name_is_used_at_once_only_if_it_answers(
    working: Endpoint,
) -> None:
    control = named(named().saved)
    resolve(control, 0.01, NEW)
    control.answer(0.02, next(probe for probe in control.probes() if probe.destination == working))
    control.run(0.02, 0.5)
    assert tunnel_endpoint(control) == working


def test_a_dns_answer_inside_the_overlay_does_not_replace_a_servers_real_address() -> None:
    control = named()
    control.run(0.0, 5.0)
    resolve(control, 5.0, Endpoint.parse("10.66.0.1:51822"))
    assert tunnel_endpoint(control) == OLD


def test_dns_names_of_servers_are_learned_from_the_server_list() -> None:
    control = Control()
    keyed = (locator(NAMED.control_key, "0.0.0.0", priority=255),)
    listed = replace(row(NAMED), locators=keyed, server_endpoints=NAMED.endpoints)
    control.receive(1.0, "ms1", MapNotify(5, (listed,)))
    assert control.saved.servers == (NAMED,)
    resolve(control, 1.1, NEW)
    assert tunnel_endpoint(control) == NEW


def test_a_server_on_the_agents_own_machine_stays_in_the_list() -> None:
    control = Control()
    control.move(0.0, (first_endpoint(SERVERS[0]).address,))
    control.receive(1.0, "ms1", MapNotify(5, (row(SERVERS[0]),)))
    assert names(control) == {"ms1"}
