"""A peer with a program of its own costs an agent no more than its share."""

import cProfile
import itertools
import pstats
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from ipaddress import ip_address, ip_network

import pytest

from support.core_control import Control, locator, record
from support.core_net import EPOCH, LOG, SERVER, Host, Net, ip_packet, key_of
from wgmap.addresses import Endpoint
from wgmap.lisp import codec
from wgmap.lisp.messages import Eid, MapNotify
from wgmap_agent.core.flows import HELLO
from wgmap_agent.core.lookups import CONTACT, DOUBT
from wgmap_agent.core.sealing import Seal, Secrets, Type
from wgmap_agent.core.types import Mapping


class Scene:
    """A victim, an honest peer, and a hostile one that has had a tunnel to the victim."""

    def __init__(self) -> None:
        self.net = Net(0.001)
        self.victim = Host(self.net, 1)
        self.honest = Host(self.net, 2)
        self.hostile = Host(self.net, 3, prefixes=("10.66.30.0/24",))
        self.net.run(2)
        self.hostile.send(self.victim.eid)
        self.net.run(3)
        self.hostile.up = False  # its agent makes way for the test
        self.ids = itertools.count(int(1000 * (EPOCH + 60)) << 16)

    def seal(self, contact: int) -> Seal:
        secrets = Secrets(self.hostile.secret)
        return secrets.seals(contact, self.victim.secret.public, asked=True)[0]

    def send(self, message: bytes) -> None:
        self.victim.early(self.hostile.endpoint, message)

    def greet(self, why: int) -> Seal:
        """Begin a contact without a map server."""
        seal = self.seal(why << 62 | next(self.ids))
        self.send(seal.seal(Type.PACKET, HELLO, b""))
        return seal

    def notify(self, nonce: int) -> None:
        """Deliver the notification that a lookup by the hostile peer causes."""
        records = self.net.server.log.of(self.hostile.control)
        self.victim.event("datagram", SERVER, codec.encode(MapNotify(nonce, records)))

    def count(self, name: str) -> int:
        return self.victim.agent.status(self.net.now).counters.get(name, 0)

    def assert_honest_contact_is_early(self) -> None:
        self.honest.send(self.victim.eid, number=7)
        self.net.run(0.005)  # two round trips, and less than any handshake or repeat takes
        assert 7 in self.honest.answered


@pytest.mark.parametrize("by_server", [False, True])
def test_contacts_of_a_peer_cause_few_device_changes(by_server: bool) -> None:
    scene = Scene()

    def doubt() -> None:
        if by_server:
            scene.notify(DOUBT << 62 | next(scene.ids))
        else:
            scene.greet(DOUBT)

    for _ in range(200):
        doubt()
    woken = scene.count("tunnel_event_doubt")
    assert 20 < woken < 50
    scene.assert_honest_contact_is_early()
    scene.net.run(0.5)
    doubt()
    assert scene.count("tunnel_event_doubt") == woken + 1, "its share comes back"


def test_contacts_of_a_peer_do_not_pile_up() -> None:
    scene = Scene()
    for _ in range(1200):
        scene.greet(CONTACT)
    assert 400 < len(scene.victim.agent._flows._contacts) < 900


def test_new_contacts_do_not_have_a_queue_sent_again_and_again() -> None:
    scene = Scene()
    scene.greet(CONTACT)
    sent = list[bytes]()
    scene.hostile.up = True
    scene.hostile.early = lambda _, data: sent.append(data)  # type: ignore[method-assign, assignment]
    scene.hostile.wireguard = scene.hostile.event = lambda *_: None  # type: ignore[method-assign, assignment]
    for number in range(1000):
        scene.victim.send(scene.hostile.eid, LOG, number)
    for _ in range(100):
        scene.notify(CONTACT << 62 | next(scene.ids))
        scene.net.run(0.1)
    assert 1000 < len(sent) < 40_000  # half of these are the victim's own retries


def test_authentic_messages_count_against_the_share_and_forged_ones_do_not() -> None:
    scene = Scene()
    seal = scene.greet(CONTACT)
    packet = ip_packet(scene.hostile.eid, scene.victim.eid, LOG)
    early = partial(scene.victim.agent.early, scene.net.now, scene.hostile.endpoint)
    forged = seal.seal(Type.PACKET, 1, packet)[:-1] + b"forged"
    for _ in range(9000):
        early(forged)
    scene.send(seal.seal(Type.PACKET, 1, packet))
    assert packet in scene.victim.got
    greeting = seal.seal(Type.PACKET, HELLO, b"")
    for _ in range(9000):
        early(greeting)
    assert 4000 < len(scene.victim.agent.replies(scene.net.now).early) < 8000


@pytest.mark.parametrize("address", ["192.0.2.13", "2001:db8::{:x}"])
def test_unknown_contacts_of_one_sender_leave_room_for_others(address: str) -> None:
    scene = Scene()
    for number in range(300):
        source = Endpoint(ip_address(address.format(number)), 1000 + number)
        scene.victim.early(source, scene.seal(number).seal(Type.PACKET, 1, b""))
    late = list[tuple[str, tuple[object, ...]]]()
    event = scene.victim.event

    def delay_notifications(name: str, *values: object) -> None:
        if name == "datagram":
            late.append((name, values))
        else:
            event(name, *values)

    scene.victim.event = delay_notifications  # type: ignore[method-assign]
    scene.victim.got.clear()
    for number in range(100):
        scene.honest.send(scene.victim.eid, LOG, number)
    scene.net.run(0.004)
    assert scene.victim.got == []
    for name, values in late:
        event(name, *values)
    assert len(scene.victim.got) == 100


def test_a_contact_with_the_same_id_displaces_no_other() -> None:
    scene = Scene()
    scene.honest.wireguard = lambda *_: None  # type: ignore[method-assign]  # all goes early
    scene.assert_honest_contact_is_early()
    [nonce] = scene.honest.agent._flows._contacts
    scene.notify(nonce)
    packet = ip_packet(scene.hostile.eid, scene.victim.eid, LOG)
    scene.send(scene.seal(nonce).seal(Type.PACKET, 1, packet))
    assert packet in scene.victim.got
    scene.honest.send(scene.victim.eid, number=8)
    scene.net.run(0.005)
    assert 8 in scene.honest.answered


def calls(function: Callable[[], object]) -> int:
    """Count function calls: a measure of work that does not depend on the machine."""
    profile = cProfile.Profile()
    profile.runcall(function)
    return pstats.Stats(profile).total_calls  # type: ignore[attr-defined, no-any-return]


def test_a_notification_costs_the_same_however_many_tunnels_there_are() -> None:
    scene = Scene()
    agent = scene.victim.agent
    now = scene.net.now
    first = scene.net.server.log.of(scene.hostile.control)[0]
    prefixes = [ip_network(f"10.66.30.{4 * number}/30") for number in range(64)]
    records = tuple(replace(first, eid=Eid(prefix)) for prefix in prefixes)

    def notify() -> None:
        notification = MapNotify(DOUBT << 62 | next(scene.ids), records)
        agent.datagram(now, SERVER, codec.encode(notification))

    notify()
    alone = calls(notify)
    for number in range(500):
        host = ip_network((int(ip_address("10.66.100.0")) + number, 32))
        mapping = Mapping(key_of(200 + number).public, (), {host: 1}, now + 60, now)
        assert agent._tunnels.take(now, mapping, new=True)
        agent._common.saved.peers += (mapping,)
    assert calls(notify) < 1.1 * alone


@pytest.mark.parametrize(("port", "is_used"), [(51820, True), (51999, True), (53, False)])
def test_a_private_address_is_not_used_with_the_port_of_a_service(port: int, is_used: bool) -> None:
    control = Control()
    common = control.records._common
    outside = ip_address("198.51.100.7")
    private = ip_address("192.168.1.1")
    common.outside = Endpoint(outside, 40000)
    common.underlay = (ip_address("192.168.1.2"),)
    relay = ip_address("fd00:1::7")
    common.relays.add(relay.packed[:8])
    direct = replace(locator(), address=outside, private_address=private)
    relayed = replace(locator(), address=relay, port=port, priority=254)
    [mapping] = control.records.read(1.0, [record("10.66.2.1/32", direct, relayed)]).mappings
    assert (Endpoint(private, port) in mapping.endpoints) == is_used
