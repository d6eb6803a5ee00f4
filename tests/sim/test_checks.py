"""Real agents and responders: checks subscribe, confirm and renew, and never keep a right alive."""

from collections import Counter
from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest
from msgspec import structs

from support.builders.policies import policy_commands, rule
from support.sim.agents.lab import DELAYS, Lab
from support.sim.agents.network import ALWAYS, Fault
from wgmap.addresses import prefix_to_bytes
from wgmap.lisp import codec
from wgmap.lisp.messages import MapNotify
from wgmap.protocol.checks import PAGE_PEERS
from wgmap_agent.core.control.subscriptions import MAX_FAILED_TRIALS, RETRY_S, SPREAD_S
from wgmap_agent.core.data.tunnels import VERSIONS
from wgmap_agent.core.hosting import Hosting
from wgmap_agent.core.settings import Settings
from wgmap_cluster.responder import registrations
from wgmap_cluster.state import commands

# Rare dumps of WireGuard make an hour cheap, and cause no message.
SETTINGS = Settings(hosting=Hosting(drift_check_slowdown=3.0, quiet_poll_s=12.0), poll_s=4.0)
ROUND_S = SETTINGS.renew_s
TURN_S = ROUND_S / 3
MESSAGES = {f"ctl.data.{kind}" for kind in ("request", "register", "ack", "heartbeat", "check")}
WIDE = rule("database", "web", "db", "tcp/22", "tcp/5432")
NARROW = rule("database", "web", "db", "tcp/5432")
LAN = "10.66.20.0/24"


def apply(lab, policy):
    for command in policy_commands(policy):
        lab.apply(command)


def connected(delay=0.02, *, policy=None, subnets=(), settings=SETTINGS, seed=0):
    """Return a lab in which the host ``db`` has a tunnel to ``web``."""
    lab = Lab(delay=delay, agents=0, servers=3, settings=settings, seed=seed)
    cluster_key = lab.rotate_key()
    web = lab.add_host(1, subnets=list(subnets))
    db = lab.add_host(2)
    for host, tag in ((web, "web"), (db, "db")):
        host.cluster_key = cluster_key
        lab.set_peer(host, tags=(tag,))
    if policy:
        apply(lab, policy)
    lab.start()
    lab.time_ping(web, db)
    lab.run(5)
    return lab, web, db


def sent_in(lab, host, seconds):
    """Run the lab, and count a host's messages to responders by kind."""
    captured = lab.network.capture()
    lab.run(seconds)
    own = (each.datagram for each in captured if each.datagram.source.address == host.address)
    return Counter(each.kind.rpartition(".")[2] for each in own if each.kind in MESSAGES)


def subscribed_at(lab, host, peer):
    """Return how many living servers would notify a host of a peer's change."""
    agent, subject = (lab.state.peer(each.name).number for each in (host, peer))
    living = (server for server in lab.servers if not server.is_dead)
    tables = (server.service._notifier.subscriptions for server in living)
    return sum(agent in table.agents_of(subject) for table in tables)


def lose_notifications(lab, host):
    lab.network.faults.append(Fault("ctl.data.push", destination=host.name, count=ALWAYS))


def grants(host, source):
    return host.agent.access.grants.get(ip_network(source.eid), "")


@pytest.mark.slow
@pytest.mark.parametrize("policy", [None, WIDE], ids=["open", "policy"])
def test_an_idle_host_sends_only_checks_for_longer_than_any_ttl(policy):
    lab, web, db = connected(policy=policy)
    lab.run(ROUND_S)
    sent = sent_in(lab, db, 4000)
    assert set(sent) == {"check"}
    assert 4000 / TURN_S - 1 <= sent["check"] <= 4000 / (0.8 * TURN_S) + 1
    assert db.agent.is_registered(lab.now)
    assert db.agent.mapping_at(web.eid).expires > lab.now + 3000
    assert subscribed_at(lab, db, web) == 3


def test_checks_keep_a_mapping_from_expiring_at_the_servers():
    lab, _, db = connected()
    registered = db.counter("registration_sent")
    for _ in range(4):
        clock = lab.state.cluster.clock + 3000
        lab.apply(commands.Expire(clock, (lab.state.peer(db.name).number,)))
        lab.run(ROUND_S + TURN_S)
        assert lab.registration(db).seen == clock
    assert lab.registered_addresses(db) == [str(db.address)]
    assert db.counter("registration_sent") == registered


def test_a_mapping_that_the_servers_have_lost_is_registered_again_after_a_check():
    lab, _, db = connected()
    lab.expire(db)
    number = lab.state.peer(db.name).number
    assert not lab.state.mappings_of(number)
    lab.wait_until(lambda: lab.state.mappings_of(number), ROUND_S + TURN_S)


@pytest.mark.parametrize("dead", range(3))
def test_the_death_and_the_return_of_a_server_cause_no_lookup(dead):
    lab, web, db = connected()
    lab.run(ROUND_S)
    lookups = db.counter("lookup_sent")
    lab.servers[dead].die()
    lab.run(ROUND_S + 10)
    assert db.counter("server_unreachable") == 1
    assert subscribed_at(lab, db, web) == 2
    lab.servers[dead].restart()
    lab.servers[dead].revive()
    sent = sent_in(lab, db, 40)
    assert subscribed_at(lab, db, web) == 3
    assert db.counter("lookup_sent") == lookups
    assert not sent["ack"]


@pytest.mark.parametrize("delay", DELAYS)
def test_a_restarted_responder_gets_one_check_and_no_acknowledgement(delay):
    lab, web, db = connected(delay)
    lab.run(ROUND_S)
    before = db.counter("check_sent")
    lab.wait_until(lambda: db.counter("check_sent") > before, TURN_S)  # The next turn is far.
    lab.run(1)
    notified = db.counter("notification_received")
    lab.servers[0].restart()
    assert sent_in(lab, db, 10) == {"check": 1}
    assert subscribed_at(lab, db, web) == 3
    assert db.counter("notification_received") == notified + 1


def test_a_peer_whose_only_server_is_lost_is_subscribed_to_at_another():
    lab, web, db = connected()
    [only] = [each for each in lab.servers if each.info.name == preferred(web)]
    assert subscribed_at(lab, web, db) == 1
    only.die()
    web.app.ping(ip_address("10.66.99.1"))  # Its lookup shows the death.
    lab.run(2 + SPREAD_S)
    assert subscribed_at(lab, web, db) == 1


def preferred(host):
    return next(server.name for server in host.status().servers if server.preferred)


@pytest.mark.parametrize("subnets", [[LAN], ["10.66.20.1/32"]], ids=["network", "second address"])
def test_a_router_and_its_peer_get_their_second_subscriptions_at_once(subnets):
    lab, router, db = connected(subnets=subnets)
    assert subscribed_at(lab, db, router) == 2
    assert subscribed_at(lab, router, db) == (2 if subnets == [LAN] else 1)


def test_checks_end_the_subscriptions_to_a_peer_whose_tunnel_is_closed():
    lab, web, db = connected()
    lab.run(ROUND_S)
    db.call(db.agent.forget, web.eid)
    lab.run(2 * ROUND_S)
    assert (subscribed_at(lab, db, web), subscribed_at(lab, web, db)) == (0, 3)


@pytest.mark.parametrize("delay", DELAYS)
@pytest.mark.parametrize("loss", ["grant", "all rights", "network", "host"])
def test_a_right_whose_notifications_are_all_lost_ends_at_the_next_check(delay, loss):
    lab, web, db = connected(delay, policy=WIDE if loss != "network" else None, subnets=[LAN])
    lose_notifications(lab, db)
    if loss == "network":
        lab.set_prefixes(web.number, f"{web.eid}/32")
    elif loss == "host":
        lab.revoke(web.number)
    else:
        apply(lab, NARROW if loss == "grant" else "")
    has_ended = {
        "grant": lambda: grants(db, web) == "tcp/5432",
        "network": lambda: db.agent.mapping_at(ip_address("10.66.20.1")) is None,
    }.get(loss, lambda: db.agent.mapping_at(web.eid) is None)
    lab.run(0.5)
    assert not has_ended()
    lab.wait_until(has_ended, TURN_S + 1)


def test_a_peer_that_suppresses_all_records_about_it_loses_its_tunnel_minutes_after_a_change():
    lab, web, db = connected(policy=WIDE)
    lose_notifications(lab, db)
    lab.network.faults.append(Fault("ctl.data.reply", destination=db.name, count=ALWAYS))
    apply(lab, NARROW)
    limit_s = TURN_S + (MAX_FAILED_TRIALS + 1) * RETRY_S
    lab.wait_until(lambda: db.agent.mapping_at(web.eid) is None, limit_s)


@pytest.mark.parametrize("is_authoritative", [False, True], ids=["no lease", "wrapped version"])
def test_a_record_that_confirms_nothing_does_not_shield_a_mapping_from_checks(is_authoritative):
    lab, web, db = connected(subnets=[LAN])
    lose_notifications(lab, db)
    lab.network.faults.append(Fault("ctl.data.reply", destination=db.name, count=ALWAYS))
    lab.set_prefixes(web.number, f"{web.eid}/32")
    lab.run(1)
    version = max(db.agent.mapping_at(web.eid).prefixes.values()) + VERSIONS // 2 + 1
    changes = {"version": version} if is_authoritative else {"authoritative": False}
    records = tuple(replace(record, **changes) for record in lab.records_of(web))
    assert records[0].stamp
    source = lab.servers[0].info.control_address
    db.call(db.agent.on_server_message, source, codec.encode(MapNotify(1, records)))
    assert db.agent.mapping_at(ip_address("10.66.20.1"))
    limit_s = TURN_S + (MAX_FAILED_TRIALS + 1) * RETRY_S
    lab.wait_until(lambda: db.agent.mapping_at(ip_address("10.66.20.1")) is None, limit_s)


def test_checks_whose_answers_are_lost_list_the_peers_that_were_met_meanwhile():
    lab, _, db = connected()
    stranger = lab.start_host(3)
    lab.network.faults.append(Fault("ctl.data.stamps", destination=db.name, count=ALWAYS))
    lab.run(ROUND_S)
    lab.time_ping(stranger, db)
    lab.run(3 * ROUND_S)
    assert subscribed_at(lab, db, stranger) == 3


def test_a_forged_stamp_renews_no_endpoint_that_is_no_longer_allowed():
    lab, web, _ = connected()
    lab.set_peer(web, allowed_endpoints=(prefix_to_bytes(ip_network("192.0.2.0/24")),))
    web.power_off()
    peer = lab.state.peer(web.name)
    [own] = lab.state.mappings_of(peer.number)
    locators = tuple(structs.replace(each, is_proven=False) for each in own.locators)
    offers = (commands.Offer(own.prefix, locators, own.ttl_minutes),)
    nonce = lab.registration(web).nonce + 1
    lab.apply(commands.Register(peer.control_address, nonce, peer.tenant, own.data_key, offers))

    def is_renewed():
        lab.run(1)
        service = lab.servers[0].service
        current = service.consumer.tables.peers[peer.number]
        stamp = registrations._registration_stamp(service.consumer.tables, current)
        return service._registrations.renew(current, stamp)

    assert is_renewed()
    lab.set_peer(web, allowed_endpoints=())
    assert not is_renewed()


def test_a_server_without_a_lease_confirms_nothing():
    lab, web, db = connected()
    confirmed = db.agent.mapping_at(web.eid).confirmed
    acknowledged = db.agent._registration.acknowledged
    lab.lose_quorum()
    lab.run(ROUND_S + TURN_S)
    assert db.agent.mapping_at(web.eid).confirmed == confirmed
    assert db.agent._registration.acknowledged == acknowledged
    assert not db.counter("server_unreachable")


def test_an_answer_that_was_held_back_confirms_nothing():
    lab, web, db = connected()
    confirmed = db.agent.mapping_at(web.eid).confirmed
    lab.network.faults.append(Fault("ctl.data.stamps", count=ALWAYS, delay_s=5.0))
    lab.run(ROUND_S)
    assert db.agent.mapping_at(web.eid).confirmed == confirmed


def test_a_check_does_not_confirm_a_mapping_that_the_agent_has_altered():
    tiny = replace(SETTINGS, hosting=replace(SETTINGS.hosting, max_grant_bytes=0))
    lab, web, db = connected(policy=WIDE, settings=tiny)
    held = db.agent.mapping_at(web.eid)
    assert held.grants == {}
    assert set(sent_in(lab, db, ROUND_S)) == {"check"}
    assert db.agent.mapping_at(web.eid).confirmed == held.confirmed
    assert subscribed_at(lab, db, web) == 3


def test_a_new_server_whose_notifications_are_lost_is_found_by_a_check():
    lab, _, db = connected()
    lose_notifications(lab, db)
    lab.add_server(4)
    lab.wait_until(lambda: len(db.status().servers) == 4, TURN_S + 1)


def test_servers_that_ignore_checks_stay_responsive_and_get_map_registers():
    lab, _, db = connected()
    lab.network.faults.append(Fault("ctl.data.check", count=ALWAYS))
    sent = sent_in(lab, db, 2 * ROUND_S + 10)
    assert sent["register"] == 1
    assert not db.counter("server_unreachable")


@pytest.mark.slow
@pytest.mark.parametrize("lost_pages", [1, 3])
def test_a_host_with_more_peers_than_a_page_is_subscribed_to_all_everywhere(lost_pages):
    lab = Lab(delay=0.02, agents=PAGE_PEERS + 3, servers=3, settings=SETTINGS)
    lab.checks_invariants = False
    hub, *peers = lab.hosts
    lab.start()
    for peer in peers:
        hub.app.ping(peer.eid)
    lab.run(5)
    for peer in peers:
        peer.power_off()
    lab.network.faults.append(Fault("ctl.data.check", source=hub.name, skip=1, count=lost_pages))
    lab.run(2 * ROUND_S)
    assert {subscribed_at(lab, hub, peer) for peer in peers} == {3}
    assert all(hub.agent.mapping_at(peer.eid).confirmed > lab.now - ROUND_S for peer in peers)
    assert not hub.counter("peer_unconfirmed_removed")


@pytest.mark.parametrize("delay", DELAYS)
@pytest.mark.parametrize("lost", [1, 2, 3])
def test_a_lost_notification_of_a_contact_is_sent_again_for_a_repeated_lookup(delay, lost):
    lab = Lab(delay=delay, agents=2, servers=3)
    alice, bob = lab.hosts
    lab.start()
    lab.network.faults.append(Fault("ctl.data.push", destination=bob.name, count=lost))
    repeats_s = 2 * delay + 0.05 * (2**lost - 1)
    assert lab.time_ping(alice, bob) <= lab.first_contact_s + repeats_s + 2 * delay + 1e-6


def test_a_lost_notification_of_a_silent_session_is_sent_again_before_that_counts_as_lost():
    lab = Lab(delay=0.02, agents=2, servers=3)
    alice, bob = lab.hosts
    lab.start()
    lab.time_ping(alice, bob)
    lab.run(5)
    bob.power_off()
    bob.saved = replace(bob.saved, peers=())  # It cannot tell alice of its reboot.
    bob.reboot()
    lab.run(5)
    fault = Fault("ctl.data.push", destination=bob.name)
    lab.network.faults.append(fault)
    assert lab.time_outage(alice, bob, 20.0) < Settings().lost_s / 2
    assert fault.matched


def test_a_contact_whose_peer_answers_is_not_repeated():
    lab = Lab(delay=0.02, agents=2, servers=3)
    lab.start()
    lab.time_ping(*lab.hosts)
    lab.run(5)
    assert not any(host.counter("lookup_repeated") for host in lab.hosts)
