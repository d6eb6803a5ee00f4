"""Two members' cores, with the real responder and a model of WireGuard, in virtual time."""

import asyncio
import random
from collections import Counter
from dataclasses import replace
from ipaddress import IPv6Address, ip_address, ip_network
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from support.builders import gateway_server
from support.builders.gateway_server import GROUP, GatewayServer
from support.builders.proofs import OTHER_SIGNER, certify, renew, trust_of
from support.builders.state_machine import prefix
from support.core_control import MAX_RETRY_WAIT_S, SCHEDULE_RTT_S, schedule_for
from support.waiting import eventually
from wgmap.addresses import Endpoint
from wgmap.protocol import devices as protocol
from wgmap.protocol import inspection, parts
from wgmap.protocol.devices import (
    Device,
    DeviceAnswer,
    DeviceQuery,
    Hint,
    Hinted,
    SiteEndpoint,
    SiteQuery,
)
from wgmap.protocol.trust import CertificateKind, Trust
from wgmap.wg.interface import PeerConfig, PeerState
from wgmap.wg.keys import NO_PRESHARED_KEY, PresharedKey, PrivateKey, PublicKey
from wgmap_agent.gateway import client, core
from wgmap_agent.gateway.core import Gateway
from wgmap_agent.gateway.feed import ChangeSet
from wgmap_agent.gateway.initiation import InitiationReader
from wgmap_agent.gateway.inspector import Inspector
from wgmap_chaos.crowd import noise
from wgmap_cluster.state.commands import NewPeer
from wgmap_cluster.state.peer_spec import PeerSpec

SECRET = PrivateKey.generate()
POOL = ip_network("10.66.128.0/17")
ADDRESS = ip_address("192.0.2.100")
HOME = Endpoint.parse("198.51.100.1:4000")
ELSEWHERE = Endpoint.parse("203.0.113.9:666")
FEEDER = Endpoint.parse("127.0.0.1:1")
SERVERS = IPv6Address("fd77::1"), IPv6Address("fd77::2")
TICK_S = 0.01


class Filter:
    """A fake ACL filter that records its devices, and fails on demand."""

    def __init__(self) -> None:
        self.devices: dict[PublicKey, Device] = {}
        self.is_working = True

    def on_changes(self, now: float, changes: ChangeSet) -> None:
        pass

    def on_adopted(self, key: PublicKey, prefixes: object) -> None:
        pass

    def on_device(self, key: PublicKey, device: Device | None) -> None:
        self.devices.pop(key, None)
        if device:
            self.devices[key] = device

    def is_ready(self) -> bool:
        return self.is_working


class Member:
    """A core with its WireGuard, which answers only known keys and refuses old timestamps."""

    def __init__(self, number: int, now: float, *, is_holder: bool) -> None:
        self.number = number
        self.peers: dict[PublicKey, PeerState] = {}
        self.timestamps: dict[PublicKey, bytes] = {}
        self.present: set[object] = set()
        self.answered: list[Endpoint] = []
        self.called: list[Endpoint | None] = []
        self.expiries = 0
        self.trust: Trust | None = None
        self.terms = ""
        self.start(now, is_holder=is_holder)

    def start(self, now: float, *, is_holder: bool) -> None:
        self.filter = Filter()
        self.counters = Counter[str]()
        rng = random.Random(1)
        self.core = Gateway(
            SECRET, schedule_for(*SERVERS), lambda *_: self.filter, self.counters, rng
        )
        self.core.trust = self.trust
        adopted = list(self.peers.values())
        self.core.start(now, [POOL], adopted, is_holder=is_holder, terms=self.terms)

    def receive(self, now: float, message: bytes, source: Endpoint) -> None:
        self._handshake(message, source)
        self.core.on_initiation(now, message, source, ADDRESS)

    def _handshake(self, message: bytes, source: Endpoint) -> None:
        initiation = InitiationReader(SECRET).read(message)
        if initiation is None or initiation.key not in self.peers:
            return
        if initiation.timestamp > self.timestamps.get(initiation.key, b""):
            self.timestamps[initiation.key] = initiation.timestamp
            self.change(initiation.key, endpoint=source)
            self.answered.append(source)

    def change(self, key: PublicKey, /, **fields: Any) -> None:
        self.peers[key] = replace(self.peers[key], **fields)

    def apply(self) -> None:
        effects = self.core.take_effects()
        self.expiries += effects.expires_sessions
        self.present |= effects.present.keys()
        self.present -= {prefix for prefix, is_there in effects.present.items() if not is_there}
        for config in (*effects.endpoints, *effects.peers):
            self._configure(config)
        if effects.terms is not None:
            self.terms = effects.terms
        for arrival in effects.arrivals:
            self._handshake(arrival.initiation.message, arrival.source)
        for message in effects.feeds:
            self._handshake(message, FEEDER)

    def _configure(self, config: PeerConfig) -> None:
        key = config.key
        if config.remove:
            self.peers.pop(key, None)
            self.timestamps.pop(key, None)
        elif key in self.peers or not config.update_only:
            old = self.peers.setdefault(key, PeerState(key, None, (), 0, None, 0, 0))
            endpoint = config.endpoint or old.endpoint
            self.change(key, endpoint=endpoint, allowed_ips=config.allowed_ips or old.allowed_ips)
            if config.preshared_key == NO_PRESHARED_KEY:
                self.change(key, preshared_key=None)
            elif config.preshared_key is not None:
                self.change(key, preshared_key=config.preshared_key)
            if config.keepalive_s:
                self.called.append(endpoint)


def name_of(key: PublicKey) -> str:
    return f"d{key[-8:].hex()}"


def new_device(number: int, key: PublicKey) -> NewPeer:
    """Return a device with the address of this number in the pool."""
    return gateway_server.device(name_of(key), bytes(key), str(POOL[number]))


class World:
    """A holder, a standby, and a map server that answers at both addresses of SERVERS."""

    def __init__(self) -> None:
        self.now = 0.0
        self.holder = Member(1, self.now, is_holder=True)
        self.standby = Member(2, self.now, is_holder=False)
        self.server = GatewayServer(str(POOL))
        self.dead: set[IPv6Address] = set()
        self.loses_hints = False
        self.lookups: list[float] = []
        self._scan_at = 1.0

    def enrol(self, number: int, key: PrivateKey | None = None) -> PrivateKey:
        key = key or PrivateKey.generate()
        self.server.enrol(new_device(number, key.public))
        return key

    def revoke(self, key: PublicKey) -> None:
        self.server.revoke(name_of(key))

    def send_answer(self, source: IPv6Address, index: int, key: PublicKey, network: str) -> None:
        """Send the holder an answer about a device that the test has made up."""
        answer = DeviceAnswer(index, bytes(key), Device(name_of(key), (prefix(network),), ""))
        self.holder.core.client.on_datagram(self.now, source, protocol.encode(answer))

    def initiate(self, key: PrivateKey) -> bytes:
        message = noise.Handshake(key, SECRET.public, at=self.now + 1).message
        self.holder.receive(self.now, message, HOME)
        return message

    def connect(self, key: PrivateKey) -> bytes:
        message = self.initiate(key)
        self.run(0.5)
        self.holder.change(key.public, last_handshake=self.now, rx_bytes=int(self.now * 100))
        self.run(1.1)
        return message

    def fail_over(self) -> None:
        former_holder = self.holder
        self.holder = self.standby
        self.standby = former_holder
        self.server.set_holder(self.holder.number)
        self.standby.core.step_back()
        self.holder.core.take_over(self.now)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            is_scan_due = self.now >= self._scan_at
            self._scan_at += is_scan_due
            notices = self.server.take_notices(self.now)
            for server in sorted(set(SERVERS) - self.dead):
                self._receive(server, notices)
            for member in (self.holder, self.standby):
                member.core.check_filter(self.now)
                while member.core.timers.run_next(self.now):
                    pass
                for server, data in member.core.client.take_datagrams():
                    if server not in self.dead:
                        self._deliver(member, server, data)
                member.apply()
                if is_scan_due:
                    member.core.on_dump(self.now, self.now, member.peers)
                    member.apply()

    def _deliver(self, sender: Member, server: IPv6Address, data: bytes) -> None:
        message = protocol.decode_to_server(data)
        if isinstance(message, Hint) and self.loses_hints:
            return
        if isinstance(message, DeviceQuery):
            self.lookups.append(self.now)
        self._receive(server, self.server.receive(self.now, sender.number, data))

    def _receive(self, server: IPv6Address, datagrams: list[tuple[int, bytes]]) -> None:
        for number, datagram in datagrams:
            recipient = self.holder if number == self.holder.number else self.standby
            recipient.core.client.on_datagram(self.now, server, datagram)


@pytest.fixture
def world() -> World:
    world = World()
    world.run(0.1)
    return world


def adopt_many(world: World, count: int) -> list[PublicKey]:
    """Restart the holder with this many connected devices."""
    keys = [PublicKey(number.to_bytes(32)) for number in range(1, count + 1)]
    devices = []
    for number, key in enumerate(keys, 2):
        devices.append(new_device(number, key))
        world.holder.peers[key] = PeerState(key, HOME, (ip_network(POOL[number]),), 0, 1.0, 1, 1)
    world.server.enrol(*devices)
    world.holder.start(world.now, is_holder=True)
    return keys


def test_the_first_initiation_is_answered_after_one_lookup(world: World) -> None:
    key = world.enrol(10)
    world.initiate(key)
    assert not world.holder.answered
    world.run(TICK_S)
    assert world.holder.answered == [HOME]
    assert len(world.lookups) == 1
    assert world.holder.peers[key.public].allowed_ips == (ip_network(POOL[10]),)
    assert world.holder.present == {ip_network(POOL[10])}
    assert key.public in world.holder.filter.devices


def test_a_device_is_added_with_its_preshared_key_and_follows_its_changes(world: World) -> None:
    key = world.enrol(10)
    members = world.holder, world.standby
    first = PresharedKey(b"1" * 32)
    for member in members:
        member.core.preshared_keys = {key.public: first}
    world.initiate(key)
    world.run(TICK_S)  # before any dump
    assert world.holder.peers[key.public].preshared_key == first
    world.connect(key)
    assert world.standby.peers[key.public].preshared_key == first
    for keys in ({key.public: PresharedKey(b"2" * 32)}, {}):
        for member in members:
            member.core.preshared_keys = keys
        world.run(1.1)
        for member in members:
            assert member.peers[key.public].preshared_key == keys.get(key.public)


def test_a_device_lookup_fails_over_to_the_next_map_server(world: World) -> None:
    world.dead = {SERVERS[0]}
    world.initiate(world.enrol(10))
    world.run(2 * SCHEDULE_RTT_S + 2 * TICK_S)
    assert world.holder.answered == [HOME]


def test_a_forged_handshake_initiation_causes_no_lookup(world: World) -> None:
    key = world.enrol(10)
    forger = noise.Forger(SECRET.public)
    authentic = noise.Handshake(key, SECRET.public, at=1.0).message
    other_group = noise.Handshake(key, PrivateKey.generate().public, at=1.0).message
    for message in (forger.naming(key.public), forger.without_content(), other_group, b"\1"):
        world.holder.receive(world.now, message, ELSEWHERE)
    world.holder.receive(world.now, forger.naming(bytes(32)), ELSEWHERE)
    world.standby.receive(world.now, authentic, HOME)
    world.run(0.1)
    assert not world.lookups
    world.holder.receive(world.now, authentic, HOME)
    world.run(0.1)
    assert world.lookups


def test_an_unknown_key_is_looked_up_again_only_after_a_while(world: World) -> None:
    key = PrivateKey.generate()
    for _ in range(5):
        world.initiate(key)
        world.run(0.1)
    assert len(world.lookups) == 1
    assert not world.holder.peers
    world.enrol(10, key)
    world.run(core.UNKNOWN_S)
    world.initiate(key)
    world.run(0.1)
    assert world.holder.answered == [HOME]


def test_a_replay_does_not_displace_an_initiation_that_waits_for_its_lookup(world: World) -> None:
    key = world.enrol(10)
    old = noise.Handshake(key, SECRET.public, at=0.5).message
    new = world.initiate(key)
    for replay in (old, new):
        world.holder.receive(world.now, replay, ELSEWHERE)
    world.run(0.1)
    assert world.holder.answered == [HOME]


def test_devices_without_a_handshake_or_traffic_time_out_and_active_ones_stay(world: World) -> None:
    unproven, silent, busy = (world.enrol(number) for number in (10, 11, 12))
    world.connect(silent)
    world.connect(busy)
    world.initiate(unproven)
    world.run(core.UNPROVEN_S - 1)
    assert unproven.public in world.holder.peers
    assert unproven.public not in world.standby.peers
    assert world.holder.core.count_connected() == 2
    world.run(3)
    assert world.holder.peers.keys() == {silent.public, busy.public}
    world.holder.change(busy.public, rx_bytes=10**6)
    world.run(core.SILENT_S - 5)
    assert world.holder.peers.keys() == world.holder.filter.devices.keys() == {busy.public}
    assert world.holder.present == {ip_network(POOL[12])}


def test_revoking_or_renumbering_a_device_reaches_both_members_within_a_second(
    world: World,
) -> None:
    revoked, renumbered, unchanged = (world.enrol(number) for number in (10, 11, 12))
    for key in (revoked, renumbered, unchanged):
        world.connect(key)
    world.lookups.clear()
    world.revoke(revoked.public)
    world.server.set_peer(name_of(renumbered.public), prefixes=(prefix(str(POOL[20])),))
    world.run(0.6)
    assert len(world.lookups) == 4
    for member in (world.holder, world.standby):
        assert member.peers.keys() == {renumbered.public, unchanged.public}
        assert member.peers[renumbered.public].allowed_ips == (ip_network(POOL[20]),)
        assert member.present == {ip_network(POOL[12]), ip_network(POOL[20])}


def test_a_new_key_takes_the_addresses_of_the_old_one(world: World) -> None:
    old = world.enrol(10)
    world.connect(old)
    world.revoke(old.public)
    new = world.enrol(10)
    world.initiate(new)
    world.run(TICK_S)
    assert world.holder.peers.keys() == {new.public}
    world.run(1)
    assert world.holder.present == {ip_network(POOL[10])}


def test_an_answer_older_than_the_change_feed_or_not_from_a_server_admits_no_device(
    world: World,
) -> None:
    key = world.enrol(10)
    world.revoke(key.public)
    last_index = world.server.machine.index
    world.run(1)
    world.dead = set(SERVERS)
    world.initiate(key)
    for index, source, is_admitted in (
        (last_index - 1, SERVERS[0], False),
        (last_index, IPv6Address("fd77::99"), False),
        (last_index, SERVERS[0], True),
    ):
        world.send_answer(source, index, key.public, str(POOL[10]))
        world.run(TICK_S)
        assert bool(world.holder.peers) == is_admitted


def test_an_answer_in_several_parts_admits_a_device() -> None:
    world = World()
    key = world.enrol(10)
    services = " ".join(f"tcp/{port}" for port in range(1, 200, 2))
    world.server.set_peer(GROUP, is_exit=True)
    world.server.allow("*", f"{GROUP} 0.0.0.0/0", services)
    world.connect(key)
    assert world.holder.peers
    assert len(world.holder.filter.devices[key.public].exit_grants) > parts.PACKET_BYTES


def test_the_internet_follows_the_right_of_a_connected_device() -> None:
    world = World()
    key = world.enrol(10)
    world.server.set_peer(GROUP, is_exit=True)
    world.connect(key)
    [peer] = world.holder.core.peers.values()
    assert world.holder.core.exits == set(peer.prefixes)
    world.server.set_peer(peer.device.name, lisp_auth=PeerSpec().with_exit_set().lisp_auth)
    world.run(2.0)
    assert world.holder.peers
    assert not world.holder.core.exits


def test_no_device_is_admitted_before_the_first_poll_is_answered() -> None:
    world = World()
    key = world.enrol(10)
    world.initiate(key)
    world.send_answer(SERVERS[0], world.server.machine.index, key.public, str(POOL[10]))
    world.holder.apply()
    assert not world.holder.peers
    world.run(TICK_S)
    assert world.holder.peers


def test_all_devices_are_disconnected_if_the_acl_filter_fails(world: World) -> None:
    key = world.enrol(10)
    world.server.apply_policy()
    world.connect(key)
    world.holder.filter.is_working = False
    world.run(0.6)
    assert not world.holder.peers
    world.initiate(key)
    world.run(0.1)
    assert not world.holder.peers


def test_prefixes_outside_the_pools_are_not_given_to_wireguard(world: World) -> None:
    key = world.enrol(10)
    world.dead = set(SERVERS)
    world.initiate(key)
    world.send_answer(SERVERS[0], world.server.machine.index, key.public, "0.0.0.0/0")
    world.run(0.1)
    assert not world.holder.peers
    assert world.holder.counters["refused_prefixes"] == 1


def test_devices_stay_connected_in_a_server_outage_and_a_missed_revocation_applies_after(
    world: World,
) -> None:
    key = world.enrol(10)
    world.connect(key)
    world.revoke(key.public)
    world.dead = set(SERVERS)
    world.holder.start(world.now, is_holder=True)
    for _ in range(3):
        world.run(100)
        world.connect(key)
    assert world.holder.answered == [HOME] * 4
    assert world.holder.expiries == 0
    world.dead = {SERVERS[0]}
    world.run(MAX_RETRY_WAIT_S + 0.5)
    assert not world.holder.peers


@pytest.mark.parametrize("loses_hints", [False, True])
def test_replayed_initiations_are_rejected_after_a_failover_and_a_failback(
    world: World, loses_hints: bool
) -> None:
    key = world.enrol(10)
    world.loses_hints = loses_hints
    recorded = world.connect(key)
    assert not world.standby.called
    world.fail_over()
    world.holder.receive(world.now, recorded, ELSEWHERE)
    world.run(0.1)
    if loses_hints:  # This is the control.
        assert world.holder.answered == [ELSEWHERE]
        return
    assert world.holder.called == [HOME]
    assert world.holder.expiries == 1
    newer = world.connect(key)
    world.fail_over()
    for replay in (recorded, newer):
        world.holder.receive(world.now, replay, ELSEWHERE)
    world.run(0.1)
    assert ELSEWHERE not in world.holder.answered + world.standby.answered
    assert world.holder.called == [HOME]


def test_a_takeover_sets_the_devices_endpoints_before_starting_any_handshake(world: World) -> None:
    """A feed leaves this host as the endpoint, and traffic would send the handshake there."""
    key = world.enrol(10)
    world.connect(key)
    world.standby.core.take_over(world.now)
    effects = world.standby.core.take_effects()
    assert effects.expires_sessions
    assert effects.endpoints == [PeerConfig(key.public, HOME, update_only=True)]


def test_a_standby_that_starts_later_learns_the_connected_devices(world: World) -> None:
    """When members are rebooted one after the other, the next failover follows within seconds."""
    key = world.enrol(10)
    world.connect(key)
    world.standby = Member(world.standby.number, world.now, is_holder=False)
    world.run(5)
    assert world.standby.peers[key.public].endpoint == HOME
    assert world.standby.timestamps == world.holder.timestamps


def test_the_hints_of_many_devices_are_repeated_less_often(world: World) -> None:
    world.loses_hints = True
    keys = adopt_many(world, 1_000)
    world.run(9)
    assert world.holder.counters["hints_sent"] == len(keys)
    world.run(6)
    assert world.holder.counters["hints_sent"] == 2 * len(keys)


def test_the_standby_learns_a_devices_new_endpoint_unless_it_is_link_local_or_multicast(
    world: World,
) -> None:
    key = world.enrol(10)
    world.connect(key)
    for endpoint in (ELSEWHERE, Endpoint.parse("[fe80::1]:9"), Endpoint.parse("224.0.0.1:9")):
        world.holder.change(key.public, endpoint=endpoint)
        world.run(2.1)
        assert world.standby.peers[key.public].endpoint == ELSEWHERE


def restart_without_peers(world: World) -> None:
    world.holder = Member(1, world.now, is_holder=True)
    world.standby = Member(2, world.now, is_holder=False)


def enrol_site(world: World, number: int) -> PrivateKey:
    key = PrivateKey.generate()
    prefixes = str(POOL[number]), f"10.66.{130 + number}.0/24"
    world.server.enrol(gateway_server.device(name_of(key.public), bytes(key.public), *prefixes))
    return key


def site_at(key: PrivateKey, endpoint: Endpoint, age_s: float) -> SiteEndpoint:
    return SiteEndpoint(bytes(key.public), endpoint.address.packed, endpoint.port, age_s)


@pytest.mark.parametrize("count", [2 * protocol.SITES_PER_ANSWER, 40])
def test_a_restarted_holder_calls_each_site_of_several_pages_once(world: World, count: int) -> None:
    endpoints = [Endpoint(HOME.address, number) for number in range(2, 2 + count)]
    for endpoint in endpoints:
        key = enrol_site(world, endpoint.port).public
        hint = Hint(bytes(key), endpoint.address.packed, endpoint.port)
        world.server.receive(world.now, 1, protocol.encode(hint))
    restart_without_peers(world)
    world.run(1)
    assert Counter(world.holder.called) == Counter(endpoints)
    assert not world.standby.called


@pytest.mark.parametrize("pause_s", [0.0, 0.1], ids=["during the lookup", "after it"])
def test_only_a_newer_endpoint_of_a_site_replaces_the_one_from_another_server(
    world: World, pause_s: float
) -> None:
    key = enrol_site(world, 10)
    for endpoint, age_s in ((ELSEWHERE, 50.0), (HOME, 5.0), (ELSEWHERE, 20.0)):
        world.holder.core.on_site(world.now, site_at(key, endpoint, age_s))
        world.run(pause_s)
    world.run(0.1)
    assert world.holder.called == ([ELSEWHERE, HOME] if pause_s else [HOME])


@pytest.mark.parametrize("pause_s", [0.0, 0.1], ids=["during the lookup", "after it"])
def test_a_site_that_has_started_a_handshake_is_not_called(world: World, pause_s: float) -> None:
    key = enrol_site(world, 10)
    world.initiate(key)
    world.run(pause_s)
    world.holder.core.on_site(world.now, site_at(key, ELSEWHERE, 0.0))
    world.run(0.1)
    assert (world.holder.answered, world.holder.called) == ([HOME], [])


def test_a_site_is_called_once_the_filter_works(world: World) -> None:
    key = enrol_site(world, 10)
    world.holder.filter.is_working = False
    world.holder.core.on_site(world.now, site_at(key, HOME, 0.0))
    world.run(2)
    assert not world.holder.called
    world.holder.filter.is_working = True
    world.run(2)
    assert world.holder.called == [HOME]


def test_sites_beyond_the_limit_of_lookups_are_called_later(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "MAX_PENDING", 1)
    keys = enrol_site(world, 10), enrol_site(world, 11)
    for key, endpoint in zip(keys, (HOME, ELSEWHERE), strict=True):
        world.holder.core.on_site(world.now, site_at(key, endpoint, 0.0))
    world.run(2)
    assert world.holder.called == [HOME, ELSEWHERE]


def test_a_site_is_given_up_when_its_last_session_must_have_ended(world: World) -> None:
    key = enrol_site(world, 10)
    world.holder.filter.is_working = False
    world.holder.core.on_site(world.now, site_at(key, HOME, core.SILENT_S - 1))
    world.run(2)
    world.holder.filter.is_working = True
    world.run(2)
    assert not world.holder.peers


def test_a_server_does_not_move_a_site_that_has_answered_its_call(world: World) -> None:
    key = enrol_site(world, 10)
    world.holder.core.on_site(world.now, site_at(key, HOME, 50.0))
    world.run(0.1)
    world.holder.change(key.public, last_handshake=world.now)
    world.run(1.1)
    world.holder.core.on_site(world.now, site_at(key, ELSEWHERE, 0.0))
    world.run(0.1)
    assert world.holder.called == [HOME]


def test_a_server_that_ignores_site_queries_gets_only_a_few(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    queries = []
    receive = world.server.receive

    def receive_others(now: float, member: int, data: bytes) -> list[tuple[int, bytes]]:
        if not isinstance(protocol.decode_to_server(data), SiteQuery):
            return receive(now, member, data)
        queries.append(data)
        return []

    monkeypatch.setattr(world.server, "receive", receive_others)
    restart_without_peers(world)
    world.connect(enrol_site(world, 10))
    assert world.holder.core.count_connected() == 1
    world.run(300)
    assert len(queries) == len(SERVERS) * len(client.SITE_QUERY_POLLS)


def test_wireguard_peers_changed_by_another_program_are_restored(world: World) -> None:
    removed, widened = world.enrol(10), world.enrol(11)
    world.connect(removed)
    world.connect(widened)
    foreign = PrivateKey.generate().public
    world.holder.peers[foreign] = replace(world.holder.peers.pop(removed.public), key=foreign)
    world.holder.change(widened.public, allowed_ips=(POOL,))
    world.run(1.1)
    assert {key: state.allowed_ips for key, state in world.holder.peers.items()} == {
        removed.public: (ip_network(POOL[10]),),
        widened.public: (ip_network(POOL[11]),),
    }
    assert world.holder.called == [HOME]


@pytest.mark.slow
def test_work_for_many_devices_is_paced_and_a_revocation_goes_first(world: World) -> None:
    world.loses_hints = True
    keys = adopt_many(world, 3_000)
    world.run(0.5)
    world.revoke(keys[-1])
    world.run(0.6)
    assert keys[-1] not in world.holder.peers
    assert 500 < len(world.lookups) <= 1_200
    assert 500 < len(world.holder.called) <= 1_200
    assert world.holder.counters["hints_sent"] <= 600
    world.run(4)
    assert len(world.holder.filter.devices) == len(world.holder.called) == len(keys) - 1


def test_the_numbers_of_devices_and_pending_lookups_are_limited(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(core, "MAX_DEVICES", 2)
    monkeypatch.setattr(client, "MAX_PENDING", 3)
    for number in range(10, 15):
        world.initiate(world.enrol(number))
    world.run(0.1)
    assert len(world.holder.peers) == 2
    assert world.holder.counters["queries_refused"] == 2
    assert world.holder.counters["refused_full"] == 1


def test_a_key_that_flaps_between_two_endpoints_is_reported_but_roaming_is_not(
    world: World,
) -> None:
    key = world.enrol(10)
    world.connect(key)

    def notes_after(*endpoints: Endpoint) -> list[str]:
        for endpoint in endpoints:
            world.holder.change(key.public, endpoint=endpoint)
            world.run(1.1)
        return [note.what for note in world.holder.core.notes(world.now)]

    assert not notes_after(ELSEWHERE, HOME)
    [note] = notes_after(ELSEWHERE)
    assert f"{name_of(key.public)} alternates between {HOME} and {ELSEWHERE}" in note
    assert "two uplinks" in note
    assert not world.holder.core.notes(world.now + core.FLAP_S)
    answer = inspect(world, key.public)
    assert {answer.handshake.port, answer.other_place.port} == {HOME.port, ELSEWHERE.port}


def inspect(world: World, key: PublicKey, name: str = "") -> inspection.DeviceAnswer:
    question = inspection.DeviceQuestion(1, bytes(key), name or name_of(key))
    return world.holder.core.inspect(world.now, question)


def test_a_devices_last_handshake_and_bytes_outlast_its_session(world: World) -> None:
    key = world.enrol(10)
    world.connect(key)
    connected = inspect(world, key.public)
    assert (connected.is_connected, connected.handshake.port) == (True, HOME.port)
    world.run(core.SILENT_S + 5)
    gone = inspect(world, key.public)
    assert (gone.is_connected, gone.bytes_in) == (False, connected.bytes_in)
    assert (gone.handshake.age_s > core.SILENT_S, gone.bytes_in > 0) == (True, True)


async def test_a_question_about_a_device_sees_a_session_that_began_after_the_last_scan(
    world: World,
) -> None:
    key = world.enrol(10)
    world.initiate(key)
    world.run(0.1)
    assert not inspect(world, key.public).is_connected

    async def scan() -> None:
        world.connect(key)

    sent = []
    inspector = Inspector(world.holder.core, Mock(), lambda _, data: sent.append(data), scan)
    question = inspection.DeviceQuestion(1, bytes(key.public), name_of(key.public))
    inspector.on_question(SERVERS[0], inspection.encode(question))
    task = asyncio.create_task(inspector.run())
    [answer] = await eventually(lambda: sent)
    task.cancel()
    assert inspection.decode_answer(answer).is_connected


def test_a_former_key_that_still_tries_is_found_by_the_devices_name(world: World) -> None:
    old, new = world.enrol(10), PrivateKey.generate()
    world.connect(old)
    world.revoke(old.public)
    world.run(1)
    world.initiate(old)
    world.run(0.1)
    answer = inspect(world, new.public, name_of(old.public))
    assert (answer.refused.port, answer.is_former_key) == (HOME.port, True)
    assert not inspect(world, new.public).refused


@pytest.mark.parametrize(
    ("has_key", "cause"), [(True, "preshared key may differ"), (False, "no preshared key for it")]
)
def test_a_device_whose_handshakes_fail_is_named_until_one_completes(
    world: World, has_key: bool, cause: str
) -> None:
    key = world.enrol(10)
    gateway = world.holder.core
    gateway.preshared_keys = {key.public: PresharedKey(b"1" * 32)} if has_key else {}
    for _ in range(core.FAILING_INITIATIONS):
        assert not gateway.notes(world.now)
        world.initiate(key)
        world.run(5)
    world.run(core.UNPROVEN_S)
    assert not gateway.peers
    [note] = gateway.notes(world.now)
    assert name_of(key.public) in note.what
    assert cause in note.what
    assert note.fix.index("PresharedKey") < note.fix.index("firewall")
    assert not gateway.notes(world.now + core.FAILURE_NOTE_S)
    answer = inspect(world, key.public)
    assert (answer.failing.port, answer.has_preshared_key) == (HOME.port, has_key)
    world.connect(key)
    assert not gateway.notes(world.now)
    assert not inspect(world, key.public).failing


def test_rekeys_and_replays_are_no_failed_handshakes(world: World) -> None:
    key = world.enrol(10)
    messages = [world.connect(key) for _ in range(core.FAILING_INITIATIONS)]
    for message in messages:
        world.holder.receive(world.now, message, ELSEWHERE)
    world.run(1.1)
    assert not world.holder.core.notes(world.now)


# Signed tenants


def sign_members(world: World) -> Trust:
    """Restart both members in a signed tenant."""
    trust = trust_of("member", fence="ours", floor=5)
    for member in (world.holder, world.standby):
        member.trust = trust
        member.start(world.now, is_holder=member is world.holder)
    world.run(0.1)
    return trust


def enrol_signed(world: World, number: int, **fields: Any) -> PrivateKey:
    """Enrol a device whose certificate is right, unless the fields say otherwise."""
    key = PrivateKey.generate()
    fields = {"kind": CertificateKind.DEVICE, "holder": bytes(key.public), **fields}
    certificate = certify("phone", fields.pop("address", str(POOL[number])), **fields)
    device = new_device(number, key.public)
    spec = msgspec.structs.replace(device.spec, certificate=certificate)
    world.server.enrol(msgspec.structs.replace(device, spec=spec))
    return key


@pytest.mark.parametrize(
    ("reason", "fields"),
    [
        ("other_signer", {"signer": OTHER_SIGNER}),
        ("other_key", {"holder": b"k" * 32}),
        ("other_kind", {"kind": CertificateKind.GROUP}),
        ("uncertified_prefix", {"address": str(POOL[12])}),
        ("old_certificate", {"serial": 4}),
        ("fenced", {"fence": "theirs"}),
    ],
)
def test_a_signed_gateway_refuses_a_device_without_a_valid_certificate(
    world: World, reason: str, fields: dict[str, Any]
) -> None:
    sign_members(world)
    certified = enrol_signed(world, 10)
    world.initiate(enrol_signed(world, 11, **fields))
    world.connect(certified)
    assert set(world.holder.peers) == set(world.standby.peers) == {certified.public}
    assert world.holder.counters[f"refused_{reason}"] == 1


def test_a_forged_hint_does_not_displace_a_certified_device(world: World) -> None:
    sign_members(world)
    key = enrol_signed(world, 10)
    world.connect(key)
    hint = Hint(b"k" * 32, HOME.address.packed, HOME.port, b"")
    device = Device("thief", (prefix(str(POOL[10])),), "")
    world.standby.core.on_hinted(world.now, Hinted(1, hint, device))
    assert set(world.standby.core.peers) == {key.public}
    assert world.standby.counters["refused_unsigned"] == 1


def test_a_higher_floor_removes_devices_with_old_certificates_even_without_servers(
    world: World,
) -> None:
    trust = sign_members(world)
    renewed = enrol_signed(world, 10, serial=8)
    world.connect(renewed)
    world.connect(enrol_signed(world, 11, serial=7))
    world.dead.update(SERVERS)
    renew(trust, floor=8)
    world.run(1.1)
    assert set(world.holder.peers) == set(world.standby.peers) == {renewed.public}


@pytest.mark.parametrize(("floor", "is_adopted"), [(5, True), (8, False)])
def test_devices_survive_a_restart_only_if_the_certificate_floor_is_unchanged(
    world: World, floor: int, is_adopted: bool
) -> None:
    trust = sign_members(world)
    world.connect(enrol_signed(world, 10, serial=7))
    renew(trust, floor=floor)
    world.holder.start(world.now, is_holder=True)
    world.holder.apply()
    assert bool(world.holder.peers) == is_adopted


def test_the_devices_of_an_unsigned_run_are_not_adopted(world: World) -> None:
    world.connect(world.enrol(10))
    world.dead.update(SERVERS)
    sign_members(world)
    assert not world.holder.peers
