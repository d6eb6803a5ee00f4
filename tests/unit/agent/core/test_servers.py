"""The map servers: which there are, which lives, which is asked, and who notifies us of what."""

import cProfile
from collections.abc import Iterable
from dataclasses import replace
from ipaddress import IPv4Network, IPv6Address

import pytest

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
from wgmap.addresses import Endpoint, host_prefix
from wgmap.lisp import codec
from wgmap.lisp.messages import Eid, Locator, MapNotify, MapNotifyAck, MapReply, Record
from wgmap.lisp.sync_token import NOTHING_HELD, UNKNOWN, SyncToken
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.servers import SERVER_LIST
from wgmap_agent.core.types import Interface, Mapping, Saved, ServerInfo

FIRST, SECOND = b"first incarnatio", b"second incarnati"


def row(server: ServerInfo, **fields: object) -> Record:
    """A server as the servers describe it."""
    at = Locator(server.endpoint.address, server.endpoint.port, server.control_key)
    values: dict[str, object] = {"ttl_minutes": 60, "authoritative": True, **fields}
    eid = Eid(host_prefix(server.control_address), IDENTITY.instance)
    return Record(eid, (at,), **values)  # type: ignore[arg-type]


def names(control: Control) -> set[str]:
    return {one.name for one in control.servers.status(0.0)}


def quiet() -> Control:
    """An agent that does not look the list of servers up."""
    control = Control()
    control.lookups.unsubscribe(SERVER_LIST)
    return control


def mapping(number: int = 0, expires: float = 3600.0) -> Mapping:
    key = PublicKey(number.to_bytes(32, "little"))
    return Mapping(key, (), {IPv4Network((0x0A420200 + number, 32)): 1}, expires, 0.0)


# ----------------------------------------------------------------------------------------- messages


def test_only_servers_are_listened_to() -> None:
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


def test_a_notification_is_acknowledged_with_what_is_known_now() -> None:
    control = Control(saved=Saved(revocation=7))
    control.receive(0.0, "ms1", MapNotify(99, (revocation(),), xtr=mark(9, 7, FIRST).xtr()))
    assert not control.sent()  # it can wait, what packets wait for can't
    control.timer(0.005)
    ((name, ack),) = control.sent()
    assert isinstance(ack, MapNotifyAck)
    assert (name, ack.nonce) == ("ms1", 99)
    assert ack.xtr is not None
    assert SyncToken.of(ack.xtr) == mark(9, 0, FIRST)
    control.receive(0.1, "ms2", MapNotify(98, (record(),)))
    control.timer(0.105)
    assert [type(one.message) for one in control.sent()] == [MapNotifyAck]


def test_each_server_gets_its_own_incarnation_and_the_last_revocation() -> None:
    control = Control()
    control.receive(0.0, "ms1", MapNotify(99, (), xtr=mark(4, 4, FIRST).xtr()))
    control.sent()
    control.lookups.ask(0.1, TARGET, CONTACT)
    marks = {name: SyncToken.of(one.xtr) for name, one in control.requests() if one.xtr}
    assert marks == {"ms1": mark(4, 0, FIRST), "ms2": mark(4), "ms3": mark(4)}
    control = Control()
    control.lookups.ask(0.1, TARGET, CONTACT)
    assert {SyncToken.of(one.xtr) for _, one in control.requests() if one.xtr} == {
        SyncToken(UNKNOWN, NOTHING_HELD)
    }


# --------------------------------------------------------------------------------------- preference


def test_agents_spread_over_the_servers() -> None:
    first = [Control(seed=seed).order(0.0)[0] for seed in range(300)]
    assert min(first.count(one.name) for one in SERVERS) > 60


def test_a_server_that_owes_an_answer_is_asked_last_and_is_unresponsive_after_a_second() -> None:
    control = Control()
    best = control.measured(0.04)
    control.lookups.ask(1.0, TARGET, CONTACT + 5)
    assert control.order(1.05)[0] == best
    assert control.order(1.09)[-1] == best
    assert control.order(1.09)[0] != best
    assert not control.server(best).unresponsive
    control.run(1.0, 2.2)
    assert control.server(best).unresponsive
    assert control.counters["server_unreachable"] == 3  # the others were asked after it
    assert control.common.is_alone
    control.receive(3.0, best, MapReply(3, ()))
    assert control.servers.responsive(3.0) == [control.server(best)]
    assert not control.common.is_alone


def test_far_servers_come_behind_the_others() -> None:
    control = Control()
    control.measured(0.02, 0.03, 0.2)
    assert control.order(1.0)[-1] == "ms3"


def test_a_reply_that_waited_for_something_else_measures_nothing() -> None:
    control = quiet()
    one = control.server("ms1")
    assert one.rtt is None
    for nonce, took in ((1, 0.3), (2, 2.0), (3, 0.04)):  # a handshake, its restart, the way
        now = 10.0 * nonce
        control.servers.ask(now, one, bytes(24), nonce)
        control.timer(now + took)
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


def test_an_unanswered_control_tunnel_is_reset_after_one_second_then_less_and_less_often() -> None:
    control = Control()
    control.lookups.ask(0.0, TARGET, CONTACT + 5)
    control.run(0.0, 0.9)
    assert set(resets(control).values()) == {0}
    control.run(0.9, 1.1)
    assert set(resets(control).values()) == {1}
    control.run(1.1, 600.0)
    assert all(15 < count < 30 for count in resets(control).values())


def test_handshakes_show_at_rest_which_servers_live() -> None:
    control = quiet()
    control.measured()
    for at in range(0, 600, 30):
        control.servers.on_device_dump(at, handshakes(at // 120 * 120, *SERVERS[:2]))
        control.timer(at)
    assert [control.server(one.name).unresponsive for one in SERVERS] == [False, False, True]
    control.servers.on_device_dump(600.0, handshakes(600.0, *SERVERS))
    assert len(control.servers.responsive(600.0)) == 3


def test_a_tunnel_at_rest_is_left_alone_until_its_next_handshake() -> None:
    """A session lasts 180 s, and the keepalive that begins another comes up to 25 s later."""
    control = quiet()
    control.measured()
    for at in range(0, 1000, 5):
        control.servers.on_device_dump(at, handshakes(at // 205 * 205, *SERVERS))
        control.timer(at)
    assert set(resets(control).values()) == {0}


def test_the_device_is_read_within_a_second_for_others_may_change_it() -> None:
    control = Control()
    control.measured()
    polls = 0
    for at in range(6000):
        control.timer(at / 10)
        polls += Interface.CONTROL in control.common.effects.poll
        control.common.effects.poll.clear()
    assert 700 <= polls <= 750


# --------------------------------------------------------------------------------- which there are


def test_the_list_of_servers_is_looked_up_and_followed() -> None:
    control = Control()
    control.run(0.0, 0.05)
    requests = control.requests(IDENTITY.control_prefix)
    assert {name for name, _ in requests} == {"ms1", "ms2", "ms3"}
    new = info(4)
    moved = replace(SERVERS[1], endpoint=Endpoint(new.endpoint.address, 9))
    reply = MapReply(requests[0][1].nonce, tuple(map(row, (new, SERVERS[0], moved))))
    assert control.receive(0.06, "ms1", reply) is None
    assert names(control) == {"ms1", "ms2", str(new.control_address)}
    peers = control.servers.peers()
    assert len(peers) == 3
    peer = peers[Interface.CONTROL, moved.control_key]
    assert peer.endpoint == moved.endpoint
    assert {one.control_key for one in control.saved.servers} == {
        one.control_key for one in (new, SERVERS[0], moved)
    }
    again = Control(saved=Saved(servers=control.saved.servers))
    assert names(again) == {*names(control), "ms3"}
    control.sent()
    control.receive(2.0, "ms2", MapNotify(5, tuple(map(row, SERVERS))))
    control.timer(2.0)
    assert any(isinstance(one.message, MapNotifyAck) for one in control.sent())
    assert (names(control), control.saved.servers) == ({"ms1", "ms2", "ms3"}, ())


@pytest.mark.parametrize(
    "bad",
    [
        row(info(4), ttl_minutes=0),
        replace(row(info(4)), locators=()),
        replace(row(info(4)), eid=Eid(host_prefix(IDENTITY.control_address), 7)),
        replace(row(info(4)), eid=Eid(host_prefix(info(4).control_address), 8)),
        replace(row(info(4)), eid=Eid(net("fd77:676d:6170::/96"), 7)),
        replace(row(info(4)), locators=(locator(key_revoked=True),)),
        replace(row(info(4)), locators=(locator(address="224.0.0.1"),)),
    ],
)
def test_a_list_with_a_record_that_cannot_be_used_changes_nothing(bad: Record) -> None:
    control = Control()
    control.receive(1.0, "ms1", MapNotify(5, (row(SERVERS[0]), bad)))
    assert names(control) == {"ms1", "ms2", "ms3"}
    assert control.counters["server_list_rejected"] == 1


def test_a_non_authoritative_list_only_says_that_something_changed() -> None:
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
    control.lookups.ask(2.0, TARGET, CONTACT + 5)
    control.run(2.0, 60.0)
    assert len(names(control)) == 4


def test_servers_that_moved_are_tried_as_learnt_and_as_configured() -> None:
    learnt = tuple(replace(one, endpoint=Endpoint(one.endpoint.address, 9)) for one in SERVERS)
    control = Control(saved=Saved(servers=learnt))
    control.lookups.ask(2.0, TARGET, CONTACT + 5)
    tried = set[Endpoint | None]()
    for second in range(2, 200):
        control.run(second, second + 1)
        tried |= {peer.endpoint for peer in control.servers.peers().values()}
    assert tried == {one.endpoint for one in (*learnt, *SERVERS)}
    assert control.saved.servers == learnt, "until a server says otherwise"


def test_a_configured_server_does_not_take_the_address_of_one_that_replaced_it() -> None:
    replaced = replace(SERVERS[0], control_key=LOW_KEY)
    servers = Control(saved=Saved(servers=(replaced,))).servers.all
    assert [one.info for one in servers] == [replaced, *SERVERS[1:]]


# -------------------------------------------------------------------------------- who notifies us


def refreshed(control: Control, now: float, until: float) -> list[tuple[float, str, str]]:
    """Return when which peers were looked up again, where; each request is answered at once."""
    found = []
    while (at := control.deadline()) <= until:
        now = max(now, at)
        control.timer(now)
        for name, message in control.requests(None):
            prefix = message.records[0].eid.prefix
            if prefix == IDENTITY.control_prefix:
                control.receive(now, name, MapReply(message.nonce, tuple(map(row, SERVERS))))
                continue
            found.append((now, name, str(prefix)))
            answer = control.receive(now, name, MapReply(message.nonce, (record(str(prefix)),)))
            assert answer is not None
            control.lookups.subscribe(now, control.server(name), answer.reading.mappings[0])
    return found


def use(control: Control, now: float, name: str | None, mappings: Iterable[Mapping]) -> None:
    server = None if name is None else control.server(name)
    for one in mappings:
        control.lookups.subscribe(now, server, one)


def of_low(prefix: str = str(TARGET)) -> Mapping:
    return Mapping(LOW_KEY, (), {net(prefix): 5}, 3600.0, 0.0)


def test_a_second_server_is_asked_later_so_that_any_may_die() -> None:
    control = Control()
    control.measured(0.001)
    use(control, 1.0, "ms1", [of_low()])
    ((at, name, prefix),) = refreshed(control, 1.0, 1000.0)
    assert name in {"ms2", "ms3"}
    assert prefix == str(TARGET)
    assert at == pytest.approx(2.25)
    assert control.lookups.notified_by(2) == 1


def test_a_lost_server_costs_one_lookup_for_what_only_it_told_us() -> None:
    control = Control()
    control.measured(0.001)
    use(control, 1.0, "ms1", [of_low()])
    refreshed(control, 1.0, 10.0)
    control.servers.changed(10.0, control.server("ms1"))
    ((at, _, _),) = refreshed(control, 10.0, 1000.0)
    assert 10.0 < at < 30.0


def test_a_restarted_server_has_lost_who_asked_it() -> None:
    control = Control()
    control.measured(0.001)
    control.receive(0.5, "ms1", MapNotify(7, (), xtr=mark(4, 4, FIRST).xtr()))
    use(control, 1.0, "ms1", [of_low()])
    refreshed(control, 1.0, 10.0)
    control.receive(10.0, "ms1", MapNotify(8, (), xtr=mark(4, 4, SECOND).xtr()))
    assert control.counters["server_restarted"] == 1
    control.sent()
    assert len(refreshed(control, 10.0, 40.0)) == 1


def test_a_mapping_is_looked_up_again_when_its_time_is_over() -> None:
    control = Control()
    control.measured(0.001)
    use(control, 1.0, "ms1", [of_low()])
    times = [at for at, _, _ in refreshed(control, 1.0, 3700.0)]
    assert len(times) == 3
    assert times[1] == pytest.approx(3600.0, abs=5)


def test_who_is_not_used_any_more_is_not_looked_up() -> None:
    control = Control()
    control.measured(0.001)
    use(control, 1.0, "ms1", [of_low()])
    control.lookups.unsubscribe(LOW_KEY)
    assert refreshed(control, 1.0, 100.0) == []


def test_what_no_server_confirms_ends() -> None:
    control = Control()
    unconfirmed = replace(of_low(), expires=500.0, confirmed=None)
    use(control, 1.0, None, [unconfirmed])
    use(control, 300.0, None, [replace(unconfirmed, expires=900.0)])  # the time is not prolonged
    ended = [(at, one) for at, one in control.run(1.0, 2000.0) if one.expired]
    ((at, lookup),) = ended
    assert at == pytest.approx(500.0, abs=1)
    assert lookup.expired == LOW_KEY


def test_each_prefix_of_a_peer_has_its_turn() -> None:
    """Answers about one that it lost while we were away say nothing of the peer."""
    control, asked = quiet(), set()
    control.measured(0.001)
    both = {net("10.66.2.1/32"): 0, net("10.66.3.1/32"): 0}
    use(control, 1.0, None, [replace(of_low(), prefixes=both, confirmed=None)])
    while (at := control.deadline()) < 100.0:
        control.timer(at)
        for name, message in control.requests(None):
            eid = message.records[0].eid
            asked.add(eid.prefix)
            control.receive(at, name, MapReply(message.nonce, (Record(eid, authoritative=True),)))
    assert asked == both.keys()


def cost(count: int) -> int:
    """Return the function calls that the loss of two of three servers takes with so many peers."""
    control = quiet()
    control.measured(0.001)
    for one in map(mapping, range(count)):
        use(control, 1.0, "ms1", [one])
        use(control, 1.0, "ms2", [one])
    profile = cProfile.Profile()
    profile.enable()
    for name in ("ms1", "ms2"):
        control.server(name).unresponsive = True
        control.servers.changed(2.0, control.server(name))
    of = {next(iter(one.prefixes)): one for one in map(mapping, range(count))}
    asked = list[Mapping]()
    control.lookups._begin = lambda _, prefix, *__: asked.append(of[prefix])  # type: ignore[method-assign]
    for tick in range(250 + count // 10):
        now, before = 2.0 + tick / 10, len(asked)
        control.timer(now)
        use(control, now, "ms3", asked[before:])
    profile.disable()
    assert len(asked) == count
    return sum(one.callcount for one in profile.getstats())


def test_the_loss_of_two_servers_takes_time_in_proportion_to_the_peers() -> None:
    assert cost(3_000) < 15 * cost(300)  # 100 times with a step for each pair of peers


def test_the_list_is_a_mapping_like_others() -> None:
    control = Control()
    control.lookups.unsubscribe(SERVER_LIST)
    control.run(0.0, 100.0)
    assert control.requests(IDENTITY.control_prefix) == []


def test_a_handshake_of_a_former_run_shows_no_server() -> None:
    servers = Control().servers

    def heard() -> set[float | None]:
        return {one.last_response_s for one in servers.status(2.0)}

    servers.on_device_dump(0.0, handshakes(0.0, *SERVERS), is_first=True)
    servers.on_device_dump(1.0, handshakes(0.0, *SERVERS))
    assert heard() == {None}
    servers.on_device_dump(2.0, handshakes(2.0, *SERVERS))
    assert heard() == {0.0}
