"""A host whose round trip takes seconds: it works, and no slow reply brings back a right."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ipaddress import IPv6Address, ip_network
from unittest.mock import patch

import pytest

from support.builders.policies import policy_commands, rule
from support.builders.state_machine import ORIGIN
from support.sim.agents.host import Host
from support.sim.agents.lab import Lab, start_lab
from support.sim.agents.network import ALWAYS, Fault
from support.sim.agents.site import CHANGE_S, Site
from wgmap.protocol.devices import (
    DeviceAnswer,
    DeviceQuery,
    PairAnswer,
    PairQuery,
    decode_to_gateway,
)
from wgmap.protocol.grants import EVERYTHING
from wgmap.protocol.timing import ANSWER_TIMEOUT_S
from wgmap_agent.core.packet import Header
from wgmap_cluster.state.commands import Done, Revoke

ROUND_TRIP_S = 2.3
WIDE = rule("database", "web", "db", "tcp/22", "tcp/5432")
NARROW = rule("database", "web", "db", "tcp/5432")


def slow_down(lab: Lab, host: Host) -> None:
    for other in (*lab.servers, *lab.hosts):
        lab.network.set_delay(host, other, ROUND_TRIP_S / 2)


@pytest.mark.parametrize("is_rebooted", [False, True], ids=["running", "rebooted"])
def test_a_flow_on_a_slow_line_is_confirmed_with_few_requests(*, is_rebooted: bool) -> None:
    lab = start_lab(0.02)
    alice, bob = lab.hosts
    slow_down(lab, alice)
    if is_rebooted:
        alice.reboot()
        lab.wait_until(lab.is_registered, 30)
    capture = lab.network.capture()
    pings = alice.app.ping_every(1.0, bob.eid, 50)
    lab.run(10)
    assert not lab.world.run(50, lambda: alice.counter("now.unconfirmed_peers"))
    assert alice.app.delivery(pings).lost == 0
    assert not alice.status().problems
    kinds = [sent.datagram.kind for sent in capture if sent.sender is alice]
    assert kinds.count("ctl.data.request") <= 35


def test_a_name_resolves_on_a_slow_line() -> None:
    lab = start_lab(0.02)
    alice, bob = lab.hosts
    slow_down(lab, alice)
    responses = alice.resolve(bob.name, may_contact=True)
    lab.run(ANSWER_TIMEOUT_S)
    [response] = responses
    assert response is not None
    assert str(response.answer[0][0]) == str(bob.eid)


def test_a_single_stall_does_not_inflate_the_rtt_estimate() -> None:
    """A long round trip would delay the next failover."""
    lab = start_lab(0.02, Fault("ctl.data.reply", count=3, delay_s=ROUND_TRIP_S))
    alice, bob = lab.hosts
    alice.call(alice.agent.schedule.servers.ping_all)
    lab.run(ROUND_TRIP_S + 0.1)
    assert [server.rtt_ms for server in alice.status().servers] == [pytest.approx(40)] * 3
    assert lab.time_ping(alice, bob) == pytest.approx(lab.first_contact_s)


# Rights at a host


def apply(lab: Lab, policy: str) -> None:
    for command in policy_commands(policy):
        assert isinstance(lab.apply(command), Done)


def start_pair(policy: str | None) -> tuple[Lab, Host, Host]:
    lab = Lab(delay=0.02, agents=2)
    web, db = lab.hosts
    lab.set_peer(web, tags=("web",))
    lab.set_peer(db, tags=("db",))
    if policy is not None:
        apply(lab, policy)
    lab.start()
    return lab, web, db


def may_use_ssh(web: Host, db: Host) -> bool:
    grants = db.agent.access.grants.get(ip_network(web.eid), "")
    return grants == EVERYTHING or "tcp/22" in grants


def look_up(web: Host, db: Host) -> None:
    db.call(db.agent.on_dropped_answers, [Header(db.eid, web.eid)])


def resolve(web: Host, db: Host) -> None:
    db.resolve(web.name, may_contact=True)


def suspend_and_resume(lab: Lab, db: Host) -> None:
    """Suspend and resume only the host, which meanwhile hears of no change of the policy."""
    db.call(lambda now: db.agent.set_suspended(now, is_suspended=True))
    with patch.object(db.agent, "on_server_message"):
        apply(lab, NARROW)
        lab.run(0.1)
    db.call(lambda now: db.agent.set_suspended(now, is_suspended=False))


WITHDRAWALS: dict[str, tuple[str | None, Callable[[Lab, Host], object]]] = {
    "narrowed": (WIDE, lambda lab, _: apply(lab, NARROW)),
    "denied": (WIDE, lambda lab, _: apply(lab, "")),
    "first policy": (None, lambda lab, _: apply(lab, NARROW)),
    "expired": (None, lambda lab, _: lab.expire(lab.hosts[0])),
    "revoked": (None, lambda lab, _: lab.revoke(1)),
    "suspended": (WIDE, suspend_and_resume),
}


@pytest.mark.parametrize("delay_s", [0.8, ROUND_TRIP_S])
@pytest.mark.parametrize("ask", [look_up, resolve])
@pytest.mark.parametrize("case", WITHDRAWALS)
def test_a_slow_reply_brings_back_no_withdrawn_right(
    case: str, ask: Callable[[Host, Host], None], delay_s: float
) -> None:
    policy, withdraw = WITHDRAWALS[case]
    lab, web, db = start_pair(policy)
    lab.network.cut_agents_apart()
    lab.network.faults.append(Fault("ctl.data.reply", None, db.name, count=ALWAYS, delay_s=delay_s))
    ask(web, db)
    lab.run(0.05)
    withdraw(lab, db)
    lab.wait_until(lambda: not may_use_ssh(web, db), 0.5)  # The peer may have begun a contact.
    assert not lab.world.run(10, lambda: may_use_ssh(web, db)), lab.trace()


def test_a_reply_overtaken_by_a_newer_update_causes_a_new_lookup() -> None:
    lab, web, db = start_pair(WIDE)
    slow = Fault("ctl.data.reply", None, web.name, count=ALWAYS, delay_s=ROUND_TRIP_S)
    lab.network.faults.append(slow)
    lab.network.faults.append(Fault("ctl.data.push", None, db.name, count=ALWAYS))
    ping = web.app.ping(db.eid)
    lab.run(0.05)
    apply(lab, NARROW)
    lab.run(ROUND_TRIP_S)
    assert web.counter("reply_overtaken") == 1
    lab.network.faults[:] = [slow]
    lab.time_answer(web, [ping])
    assert web.agent.access.grants[ip_network(db.eid)] == "tcp/5432,reply"


def test_a_slow_reply_confirms_a_peer_as_of_its_request() -> None:
    """The maximum age of the peer's rights counts from the time of the request."""
    lab = start_lab(0.02)
    alice, bob = lab.hosts
    slow_down(lab, alice)
    asked_at = lab.now
    alice.app.ping(bob.eid)
    lab.wait_until(lambda: alice.agent.mapping_at(bob.eid), ANSWER_TIMEOUT_S)
    mapping = alice.agent.mapping_at(bob.eid)
    assert mapping is not None
    assert mapping.confirmed == pytest.approx(asked_at, abs=0.01)


# Rights at a gateway


def test_a_gateway_on_a_slow_line_gets_answers_and_counts_polls_from_their_sending() -> None:
    site = Site()
    client = site.first.gateway.client
    site.network.faults.append(
        Fault("ctl.data.gateway", None, site.first.name, count=ALWAYS, delay_s=3.5)
    )
    site.run(1)
    answers: list[object] = []
    client.ask(site.now, DeviceQuery(bytes(32)), lambda *arguments: answers.append(arguments[2]))
    site.run(ANSWER_TIMEOUT_S)
    assert [type(answer) for answer in answers] == [DeviceAnswer]
    assert not site.world.run(5, lambda: client.confirmed_at > site.now - 3.5)


@contextmanager
def answers_only(site: Site) -> Iterator[list[bytes]]:
    """Block the holder's feed of changes, and yield the answers that it receives."""
    client = site.first.gateway.client
    receive = client.on_datagram
    answers = []

    def on_datagram(now: float, source: IPv6Address, datagram: bytes) -> None:
        if isinstance(decode_to_gateway(datagram), DeviceAnswer | PairAnswer):
            answers.append(datagram)
            receive(now, source, datagram)

    with patch.object(client, "on_datagram", on_datagram):
        yield answers


@pytest.mark.parametrize("subject", ["device", "pair"])
@pytest.mark.parametrize("source", ["feed", "answer"])
def test_a_gateway_ignores_a_slow_answer_after_a_withdrawal(subject: str, source: str) -> None:
    site = Site(policy=rule("print", "phone", "printer", "tcp/631"))
    client = site.first.gateway.client
    query: DeviceQuery | PairQuery = DeviceQuery(bytes(site.phone.key))
    if subject == "pair":
        query = PairQuery(site.phone.eid.packed, site.printer.eid.packed)
    passed_on: list[object] = []

    def ask() -> None:
        client.ask(site.now, query, lambda *arguments: passed_on.append(arguments[2]))

    with answers_only(site) as answers:
        ask()
        site.run(CHANGE_S)  # until every copy of the query is answered
        assert isinstance(site.apply(Revoke(site.phone.name, ORIGIN)), Done)
        if source == "answer":
            ask()
            site.wait_until(lambda: len(passed_on) == 2, CHANGE_S)
    if source == "feed":
        site.run(3 * CHANGE_S)
    passed_on.clear()
    ask()
    client.on_datagram(site.now, site.servers[0].info.control_address, answers[0])
    assert not passed_on
