"""A whole core in a signed tenant. The test plays a compromised map server, and the peers."""

import random
from dataclasses import replace
from ipaddress import ip_address
from typing import Any

import pytest

from support.builders.proofs import OTHER_SIGNER, SERIAL, admit, renew, trust_of
from support.builders.state_machine import prefix
from support.core_control import (
    CONTACT,
    EPOCH,
    IDENTITY,
    SERVERS,
    UNDERLAY,
    Control,
    handshakes,
    locator,
    net,
    record,
)
from support.sim.agents.application import ip_packet
from support.stand_in import StandIn
from wgmap.addresses import Endpoint, relay_prefix
from wgmap.lisp import codec
from wgmap.lisp.messages import MapNotify, MapRegister, MapReply, MapRequest, Record
from wgmap.protocol import checks
from wgmap.protocol.trust import RejectionReason, Trust
from wgmap.wg.interface import InterfaceState, PeerState
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.core.agent import Agent
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.proofs import NEW_PROOFS
from wgmap_agent.core.control.rejections import SHOWN_S
from wgmap_agent.core.data.tunnels import SERVERS_CHANCE_S
from wgmap_agent.core.nonces import Purpose
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import ExitChoice, Interface, Kind, PeerEntry, Saved
from wgmap_agent.daemon.control_socket import Step, _certificate_steps
from wgmap_agent.host.store import READER, _to_json

OWN_KEY = PrivateKey(b"a" * 32)
BOB_KEY = PrivateKey(b"b" * 32)
THIEF_KEY = PrivateKey(b"t" * 32)
OWN_IP = "10.66.1.1"
BOB_IP = "10.66.2.1"
MALLORY_IP = "10.66.3.1"
PUBLIC_IP = "8.8.8.8"
BOB = trust_of("bob", BOB_IP)
MALLORY = trust_of("mallory", MALLORY_IP)
ENDPOINT = Endpoint.parse("192.0.2.12:51820")
each_tenant = pytest.mark.parametrize("is_signed", [False, True])  # Unsigned, the theft works.


def claim(address: str, key: PrivateKey, prover: Trust, **fields: Any) -> Record:
    """Return a record whose key a host has signed. By default all have the same peer ID."""
    fields = {"peer_id": 1, "proof": prover.prove(key.public), **fields}
    return record(address, locator(key.public), **fields)


TRUTH = claim(BOB_IP, BOB_KEY, BOB)
LIES = {
    RejectionReason.UNSIGNED: claim(BOB_IP, THIEF_KEY, BOB, proof=b""),
    RejectionReason.OTHER_KEY: claim(BOB_IP, THIEF_KEY, BOB, proof=TRUTH.proof),
    RejectionReason.UNCERTIFIED_PREFIX: claim(BOB_IP, THIEF_KEY, MALLORY),
    RejectionReason.OTHER_SIGNER: claim(
        BOB_IP, THIEF_KEY, trust_of("bob", BOB_IP, signer=OTHER_SIGNER)
    ),
    RejectionReason.OLD: claim(BOB_IP, THIEF_KEY, trust_of("bob", BOB_IP, serial=4)),
    RejectionReason.FENCED: claim(BOB_IP, THIEF_KEY, trust_of("bob", BOB_IP, fence="theirs")),
}


class Victim:
    """An agent, the peers of its data interface, and stand-ins that hear all its early messages."""

    def __init__(self, is_signed: bool = True, exit_name: str = "") -> None:
        self.trust = trust_of("alice", OWN_IP, floor=5, fence="ours", domain="wgmap")
        self.choice = ExitChoice(exit_name, ip_address(BOB_IP)) if exit_name else None
        self.saved = Saved(early=True)
        self.peers: dict[PublicKey, PeerEntry] = {}
        self.stand_ins = {key.public: StandIn(key) for key in (BOB_KEY, THIEF_KEY)}
        self.delivered: list[bytes] = []
        self.now = 0.0
        self.asked = 0  # the nonce of the last request for Bob's address
        self.contact = CONTACT  # the nonce of the last notification
        self.start(is_signed)

    def start(self, is_signed: bool = True) -> None:
        trust = self.trust if is_signed else None
        identity = replace(IDENTITY, data_key=OWN_KEY.public, trust=trust, exit_node=self.choice)
        context = Context(Settings(), random.Random(1), EPOCH)
        self.counters = context.counters
        self.saved = READER.validate_python(_to_json(self.saved))
        self.agent = Agent(context, identity, OWN_KEY, self.saved, {})
        dumps = {Interface.DATA: self.dump(), Interface.CONTROL: handshakes(0.0, *SERVERS)}
        self.agent.start(self.now, {}, dumps, UNDERLAY)
        self.flush()

    def dump(self) -> InterfaceState:
        peers = {
            key: PeerState(key, peer.endpoint, peer.prefixes, 0, None, 0, 0)
            for key, peer in self.peers.items()
        }
        return InterfaceState("wgm", OWN_KEY.public, 51820, peers)

    def flush(self) -> None:
        replies = self.agent.take_replies(self.now)
        early = [seal() for _, seal in replies.early]
        self.delivered += replies.deliver
        for _, data in replies.datagrams:
            message = None if data.startswith(checks.MESSAGE) else codec.decode(data)
            if isinstance(message, MapRequest) and message.records[0].eid == TRUTH.eid:
                self.asked = message.nonce
        for change in self.agent.take_effects(self.now).changes:
            if change.kind is Kind.PEER and change.name[0] is Interface.DATA:
                self.peers.pop(change.name[1], None)
                if isinstance(change.new, PeerEntry):
                    self.peers[change.name[1]] = change.new
        for sealed in early:
            for stand_in in self.stand_ins.values():
                for reply in stand_in.receive(OWN_KEY.public, sealed):
                    self.receive_early(reply)

    def receive_early(self, message: bytes) -> None:
        self.agent.on_peer_message(self.now, ENDPOINT, message)
        self.flush()

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds * 20)):
            self.now += 0.05
            self.agent.on_timer(self.now)
            self.flush()
            self.agent.on_interface_dump(self.now, self.now, Interface.DATA, self.dump())
            self.flush()

    def receive(self, message: MapReply | MapNotify) -> None:
        self.agent.on_server_message(self.now, SERVERS[0].control_address, codec.encode(message))
        self.flush()

    def notify(self, *records: Record) -> None:
        self.contact += 1
        self.receive(MapNotify(self.contact, records))

    def answer(self, *records: Record) -> None:
        self.receive(MapReply(self.asked, records))

    def new_key(self) -> PrivateKey:
        """Return a new data key, which has a stand-in."""
        key = PrivateKey.generate()
        self.stand_ins[key.public] = StandIn(key)
        return key

    def remember(self, peer: Record) -> None:
        """Give a peer a tunnel, and make it a known peer as a handshake would."""
        self.notify(peer)
        mapping = self.agent.mapping_at(peer.eid.prefix.network_address)
        assert mapping is not None
        self.agent._known_peers.add(mapping)

    def send(self, address: str) -> None:
        self.agent.on_packet(
            self.now, ip_packet(ip_address(OWN_IP), ip_address(address), b"secret")
        )
        self.flush()

    def is_read_by(self, key: PrivateKey) -> bool:
        """Return whether the holder of a key has opened any early packet of ``send``."""
        return any(b"secret" in packet for packet in self.stand_ins[key.public].read)

    def accepts(self, key: PrivateKey, source: str, contact: int = 0) -> bool:
        """Return whether an early packet is delivered; by default in the last contact."""
        before = len(self.delivered)
        stand_in = self.stand_ins[key.public]
        seal = stand_in.seal_for(OWN_KEY.public, contact or self.contact)
        self.receive_early(stand_in.offer(seal))
        packet = ip_packet(ip_address(source), ip_address(OWN_IP), b"hello")
        self.receive_early(stand_in.packet(seal, before + 1, packet))
        return len(self.delivered) > before


# Records


@each_tenant
@pytest.mark.parametrize("way", ["answer", "notification", "name"])
@pytest.mark.parametrize("reason", LIES)
def test_a_forged_record_attracts_no_packet_in_a_signed_tenant(
    reason: RejectionReason, way: str, is_signed: bool
) -> None:
    victim = Victim(is_signed)
    if way == "name":
        nonce = victim.agent._begin_name_contact(0.0, "bob")
        assert nonce is not None
        victim.receive(MapReply(nonce, (LIES[reason],)))
    elif way == "notification":
        victim.notify(LIES[reason])
        assert victim.accepts(THIEF_KEY, BOB_IP) != is_signed
    victim.send(BOB_IP)
    if way == "answer":
        victim.answer(LIES[reason])
    assert victim.is_read_by(THIEF_KEY) != is_signed
    assert bool(victim.peers) != is_signed
    assert victim.counters[f"record_rejected_{reason}"] == is_signed


@pytest.mark.parametrize("reason", [None, *LIES])
def test_a_trace_shows_the_reason_for_rejecting_a_proof(reason: RejectionReason | None) -> None:
    victim = Victim()
    traces = victim.agent.trace(0.0, ip_address(BOB_IP))
    victim.flush()
    victim.answer(LIES[reason] if reason else TRUTH)
    assert [trace.rejection for trace in traces if trace.records] == [reason]


def test_a_peer_has_the_name_in_its_certificate() -> None:
    victim = Victim()
    victim.notify(claim(MALLORY_IP, THIEF_KEY, MALLORY, peer_name="bob"))
    assert [peer.name for peer in victim.agent.status(0.0).peers] == ["mallory"]


def test_a_groups_prefix_passes_only_between_its_members() -> None:
    victim = Victim()
    shared = (prefix("10.66.2.0/24"),)
    for number, name in enumerate(("first", "second", "stranger"), 1):
        is_member = name != "stranger"
        key = victim.new_key()
        host = trust_of(name, group_prefixes=shared if is_member else ())
        victim.notify(claim("10.66.2.0/24", key, host, peer_id=number, version=number))
        assert victim.accepts(key, BOB_IP) == is_member


def test_a_flood_of_new_proofs_is_rate_limited_per_peer() -> None:
    victim = Victim()
    _, burst = NEW_PROOFS
    for _ in range(3 * burst):
        victim.notify(claim(MALLORY_IP, PrivateKey.generate(), MALLORY, peer_id=2))
        victim.notify(TRUTH)
    assert victim.counters["proofs_checked"] == burst + 1
    assert set(victim.peers) == {BOB_KEY.public}
    victim.run(0.25)
    victim.notify(claim(MALLORY_IP, THIEF_KEY, MALLORY, peer_id=2))
    assert THIEF_KEY.public in victim.peers


def test_a_registration_proves_the_current_key_with_the_current_certificate() -> None:
    trust = trust_of("alice")
    control = Control(identity=replace(IDENTITY, trust=trust))

    def registered_serial(key: PublicKey) -> int:
        control.on_timer(control.registers_at())
        [register] = [each for _, each in control.sent() if isinstance(each, MapRegister)]
        return admit(BOB, register.records[0].proof, key).certificate.serial

    control.register(0.0, UNDERLAY)
    assert registered_serial(IDENTITY.data_key) == SERIAL
    control.register(1.0, UNDERLAY, OWN_KEY.public)
    assert registered_serial(OWN_KEY.public) == SERIAL
    nonce = control.saved.nonce
    renew(trust)
    control._agent.on_certificate(2.0)
    assert registered_serial(OWN_KEY.public) == SERIAL + 1
    assert control.saved.nonce > nonce


# One peer ID, and several certificates


@each_tenant
@pytest.mark.parametrize("keys", [[THIEF_KEY], [BOB_KEY, THIEF_KEY]], ids=["at once", "in steps"])
def test_queued_packets_do_not_go_to_another_certificate_under_the_same_peer_id(
    keys: list[PrivateKey], is_signed: bool
) -> None:
    victim = Victim(is_signed)
    victim.send(BOB_IP)
    victim.answer(TRUTH)
    assert victim.is_read_by(BOB_KEY)
    for key in keys:
        victim.notify(claim(MALLORY_IP, key, MALLORY, partial=True))
    victim.run(1.0)
    assert victim.is_read_by(THIEF_KEY) != is_signed


@each_tenant
@pytest.mark.parametrize("steps", ["at once", "before the reset", "after the reset"])
def test_a_former_key_gets_no_prefix_of_a_later_certificate(steps: str, is_signed: bool) -> None:
    victim = Victim(is_signed)
    del victim.stand_ins[BOB_KEY.public]  # A key exchange with Bob would shut the thief out too.
    victim.notify(claim(BOB_IP, THIEF_KEY, BOB))
    contact = victim.contact
    if steps != "at once":
        victim.notify(TRUTH)
    if steps == "after the reset":
        victim.run(9.0)  # The contact is kept for a second more.
        assert set(victim.peers) == {BOB_KEY.public}
    victim.notify(claim("10.66.9.1", BOB_KEY, trust_of("bob", BOB_IP, "10.66.9.1")))
    assert victim.accepts(THIEF_KEY, "10.66.9.1", contact) != is_signed
    assert not (is_signed and THIEF_KEY.public in victim.peers)


def test_a_tunnel_outlives_its_peers_new_prefixes_and_keys() -> None:
    victim = Victim()
    victim.notify(TRUTH)
    router = trust_of("bob", BOB_IP, "10.66.9.0/24")
    victim.notify(claim("10.66.9.0/24", BOB_KEY, router, partial=True))
    assert len(victim.peers[BOB_KEY.public].prefixes) == 2
    victim.notify(replace(TRUTH, partial=True))
    assert victim.peers[BOB_KEY.public].prefixes == (net(BOB_IP),)
    rotated = victim.new_key()
    victim.notify(claim(BOB_IP, rotated, BOB))
    assert victim.accepts(rotated, BOB_IP)
    assert not victim.counters["tunnel_event_withdrawn"]


# New terms, and restarts


@pytest.mark.parametrize("change", [{"floor": SERIAL}, {"fence": "new"}])
def test_a_new_floor_or_fence_removes_excluded_tunnels_and_cached_peers(
    change: dict[str, Any],
) -> None:
    victim = Victim()
    mallory = trust_of("mallory", MALLORY_IP, serial=SERIAL - 1, fence="ours")
    stolen = claim(MALLORY_IP, THIEF_KEY, mallory, peer_id=2)
    victim.remember(TRUTH)
    victim.remember(stolen)
    renew(victim.trust, **change)
    victim.agent.on_certificate(0.0)
    victim.flush()
    assert set(victim.peers) == {peer.key for peer in victim.saved.peers} == {BOB_KEY.public}
    assert not victim.accepts(THIEF_KEY, MALLORY_IP)
    victim.notify(stolen)
    victim.start()
    assert set(victim.peers) == {BOB_KEY.public}


@pytest.mark.parametrize("is_reboot", [False, True])
@pytest.mark.parametrize("former_run", ["same terms", "unsigned", "lower floor", "other signer"])
def test_peers_of_a_former_run_are_adopted_only_under_the_same_trust_settings(
    former_run: str, is_reboot: bool
) -> None:
    victim = Victim(is_signed=former_run != "unsigned")
    victim.remember(TRUTH)
    if former_run == "lower floor":
        renew(victim.trust, floor=SERIAL + 1)
    elif former_run == "other signer":
        victim.trust = trust_of("alice", floor=5, fence="ours", signer=OTHER_SIGNER)
    if is_reboot:
        victim.peers.clear()
    victim.start()
    assert bool(victim.peers) == (former_run == "same terms")
    victim.send(BOB_IP)
    victim.run(3.0)  # No server answers.
    assert not victim.is_read_by(BOB_KEY), "a server may yet say that he is revoked"
    victim.run(SERVERS_CHANCE_S)
    assert victim.is_read_by(BOB_KEY) == (former_run == "same terms")


@pytest.mark.parametrize("event", ["truth", "other host", "higher floor"])
def test_an_adopted_tunnel_continues_only_with_its_own_proof(event: str) -> None:
    victim = Victim()
    victim.notify(TRUTH)
    victim.start()
    if event == "higher floor":
        renew(victim.trust, floor=SERIAL + 1)
        victim.agent.on_certificate(0.0)
    else:
        victim.notify(TRUTH if event == "truth" else claim(MALLORY_IP, BOB_KEY, MALLORY))
    assert victim.counters["tunnel_event_withdrawn"] == (event != "truth")


@each_tenant
def test_queued_packets_do_not_go_to_an_attacker_that_takes_over_a_groups_prefix(
    is_signed: bool,
) -> None:
    """The attacker causes a reload, and leaves Bob's tunnel only the prefix of his group."""
    lan = "10.66.9.0/24"
    bob = trust_of("bob", BOB_IP, group_prefixes=(prefix(lan),))
    mallory = trust_of("mallory", MALLORY_IP, group_prefixes=(prefix(lan),))
    victim = Victim(is_signed)
    victim.notify(claim(BOB_IP, BOB_KEY, bob), claim(lan, BOB_KEY, bob))
    mapping = victim.agent.mapping_at(ip_address(BOB_IP))
    assert mapping is not None
    victim.agent._known_peers.add(mapping)
    victim.start(is_signed)
    victim.send(BOB_IP)
    victim.run(0.5)
    victim.answer(record(BOB_IP))
    for key in (BOB_KEY, THIEF_KEY):
        victim.notify(claim(lan, key, mallory))
    victim.run(2.0)
    assert victim.is_read_by(THIEF_KEY) != is_signed


# Exits and relays


@pytest.mark.parametrize(
    ("host", "is_exit"),
    [
        (BOB, True),
        (trust_of("member", group_prefixes=(prefix(BOB_IP),)), True),
        (trust_of("successor", BOB_IP), False),
    ],
)
def test_an_exit_needs_the_chosen_name_or_its_group(host: Trust, is_exit: bool) -> None:
    victim = Victim(exit_name="Bob.wgmap")
    victim.send(PUBLIC_IP)
    victim.notify(claim(BOB_IP, BOB_KEY, host, is_exit=True))
    assert victim.is_read_by(BOB_KEY) == is_exit
    assert victim.accepts(BOB_KEY, PUBLIC_IP) == is_exit


def test_an_exit_gets_no_other_address_of_the_overlay() -> None:
    victim = Victim(exit_name="bob")
    wide = [
        claim(each, BOB_KEY, BOB, is_exit=True) for each in (BOB_IP, "10.66.2.0/23", "0.0.0.0/0")
    ]
    victim.notify(*wide)
    victim.send(MALLORY_IP)
    assert victim.accepts(BOB_KEY, PUBLIC_IP)
    assert not victim.accepts(BOB_KEY, MALLORY_IP)
    assert not victim.is_read_by(BOB_KEY)
    assert not any(ip_address(MALLORY_IP) in each for each in victim.peers[BOB_KEY.public].prefixes)


@each_tenant
def test_a_server_gets_no_relay_prefix_in_the_overlay(is_signed: bool) -> None:
    relay = relay_prefix(SERVERS[0].control_key, IDENTITY.tenant)
    identity = replace(IDENTITY, overlay=(relay.supernet(16),), trust=BOB if is_signed else None)
    peers = Control(identity=identity).servers.peers().values()
    assert any(relay in peer.prefixes for peer in peers) != is_signed


@pytest.mark.parametrize("reason", LIES)
def test_a_rejected_proof_is_a_status_problem_only_while_it_stops_our_packets(
    reason: RejectionReason,
) -> None:
    victim = Victim()
    victim.notify(LIES[reason])
    status = victim.agent.status(victim.now)
    assert not status.problems
    assert [note.fix for note in status.notes] == [reason.remedy]
    victim.send(BOB_IP)
    victim.answer(LIES[reason])
    [problem] = victim.agent.status(victim.now).problems
    assert problem.what == f"{BOB_IP} is rejected, as {reason.explanation}"
    assert not victim.agent.status(victim.now + SHOWN_S + 1).problems
    victim.notify(TRUTH)
    status = victim.agent.status(victim.now)
    assert (status.problems, status.notes) == ((), ())


def certificate_step(answer: Record) -> Step:
    victim = Victim()
    traces = victim.agent.trace(victim.now, ip_address(BOB_IP), Purpose.CONTACT)
    victim.flush()
    victim.answer(answer)
    [step] = _certificate_steps(victim.trust, traces)
    return step


def test_the_trace_command_stops_at_a_certificate_that_either_end_rejects() -> None:
    assert certificate_step(TRUTH) == ("certificate", True, "key and address are signed for bob")
    renewed = trust_of("bob", BOB_IP, serial=SERIAL + 2, floor=SERIAL + 1)
    answers = {reason.explanation: lie for reason, lie in LIES.items()}
    answers["bob rejects this host"] = claim(BOB_IP, BOB_KEY, renewed)
    for expected, answer in answers.items():
        _, is_passed, detail = certificate_step(answer)
        assert not is_passed
        assert expected in detail
