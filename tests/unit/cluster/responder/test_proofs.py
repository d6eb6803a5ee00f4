"""The responder carries certificates and proofs to the agents of a signed tenant."""

import dataclasses

import dns.message
import pytest
from dns.edns import GenericOption
from msgspec.structs import replace

from support.builders import tables
from support.builders.tables import Network, control, key, mapped, notifies, prefix, replies, sent
from support.fakes.responder import map_register
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber, TenantId
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import MapRegister
from wgmap.protocol import devices, parts, trust
from wgmap.protocol.dns import CONTACT_OPTION
from wgmap.wg.keys import PublicKey
from wgmap_cluster.state.commands import Register
from wgmap_cluster.state.peer_spec import GroupSpec, PeerSpec
from wgmap_cluster.state.rows import Locator, Peer, Proof, Row, Tenant
from wgmap_cluster.stream.messages import Propose

POOL = "10.66.128.0/24"


def signed(name: str, *prefixes: str, group: int = 0) -> Peer:
    peer = tables.enrolled(name, *prefixes)
    return replace(peer, spec=replace(peer.spec, certificate=name.encode(), group=group))


PAIR = (
    signed("a1", "10.66.0.1/32"),
    mapped("a1", "10.66.0.1/32"),
    Proof(PeerNumber(1), b"first"),
    signed("a2", "10.66.0.2/32", "fd66::2/128", group=50),
    mapped("a2", "10.66.0.2/32"),
    mapped("a2", "fd66::2/128"),
    Proof(PeerNumber(2), b"second"),
)
GATEWAY = Peer(
    PeerNumber(50),
    "g",
    b"",
    b"",
    DEFAULT_TENANT,
    PeerSpec((prefix(POOL),), as_group=GroupSpec(b"", key("g"))),
)


@pytest.mark.parametrize("address", ["fd66::2", "10.66.128.9"], ids=["host", "group's holder"])
def test_both_ends_of_a_contact_get_the_proof_in_the_first_record(address: str) -> None:
    actions = Network(*PAIR, GATEWAY, mapped("a2", POOL)).ask("a1", address)
    [reply] = replies(actions)
    assert [record.proof for record in reply.records] == [b"second", b"", b""]
    [(_, notify)] = notifies(actions)
    assert notify.records[0].proof == b"first"


@pytest.mark.parametrize("is_snapshot", [False, True])
def test_a_new_proof_is_notified_without_a_new_version(is_snapshot: bool) -> None:
    network = Network(*PAIR)
    network.acknowledge(network.ask("a1", "10.66.0.2"))
    new = Proof(PeerNumber(2), b"renewed")
    actions = network.copy(9, tables.CLUSTER, *PAIR, new) if is_snapshot else network.change(new)
    actions += network.tick(0.1)
    told = {(to, notify.records[0].proof) for to, notify in notifies(actions)}
    assert told == {(control("a1"), b"renewed")}


def test_a_contact_by_name_gets_the_certificate_and_the_proof() -> None:
    network = Network(*PAIR)
    option = GenericOption(CONTACT_OPTION, tables.NONCE.to_bytes(8))
    query = dns.message.make_query("a2.wgmap", "A", options=[option]).to_wire()
    answer = network.service.names.answer(query, control("a1"), network.now)
    [[record]] = dns.message.from_wire(answer.response or b"").authority
    assert (record.rdtype, record.data) == (trust.DNS_TYPE, b"a2")
    assert replies(list(answer.actions))[0].records[0].proof == b"second"


def test_a_gateway_gets_the_certificate_of_a_device() -> None:
    spec = PeerSpec(
        (prefix("10.66.128.9/32"),), group=PeerNumber(50), device_key=key("d"), certificate=b"d"
    )
    network = Network(*PAIR, GATEWAY, Peer(PeerNumber(9), "phone", b"", b"", DEFAULT_TENANT, spec))
    [send] = sent(network.send("a2", devices.encode(devices.DeviceQuery(key("d")))))
    device = devices.Device("phone", spec.prefixes, "", b"d")
    assert devices.decode_to_gateway(send.datagram) == devices.DeviceAnswer(1, key("d"), device)


@pytest.mark.parametrize(
    ("peer", "size", "proposed"),
    [
        (signed("a1"), trust.MAX_PROOF_BYTES, [trust.MAX_PROOF_BYTES]),
        (signed("a1"), trust.MAX_PROOF_BYTES + 1, []),
        (tables.enrolled("a1"), 300, [0]),
    ],
)
def test_the_log_gets_only_bounded_proofs_of_signed_peers(
    peer: Peer, size: int, proposed: list[int]
) -> None:
    message = decode(map_register(1, "10.66.1.1/32"))
    assert isinstance(message, MapRegister)
    record = dataclasses.replace(message.records[0], proof=bytes(size))
    actions = Network(peer).send("a1", encode(MapRegister(1, (record,))))
    commands = [action.command for action in actions if isinstance(action, Propose)]
    assert [len(each.proof) for each in commands if isinstance(each, Register)] == proposed


def dual_stack_host(number: int, tenant: int) -> list[Row]:
    """Return a host behind a NAT, with an address and an endpoint in each family."""
    addresses = f"10.66.0.{number}/32", f"fd66::{number}/128"
    peer = replace(signed(f"a{number}", *addresses), name=f"{number:x<40}", tenant=tenant)
    secret = key("secret")
    certificate = trust.Certificate(
        trust.CertificateKind.HOST,
        trust.public_key(secret),
        peer.name,
        peer.spec.prefixes,
        fence="customer-4711",
        serial=1 << 31,
        floor=1 << 31,
        overlay=tables.OVERLAY,
        domain="vpn.acme.example",
    )
    credentials = trust.Credentials(certificate.holder, secret, trust.sign(secret, certificate))
    proof = trust.Trust(credentials, secret).prove(key(f"a{number}"))
    locators = Locator(b"ipv4", 1, 1, 1, b"home"), Locator(4 * b"ipv6", 1, 1, 1)
    mappings = (mapped(f"a{number}", address, tenant=TenantId(tenant)) for address in addresses)
    return [
        peer,
        Proof(PeerNumber(number), proof),
        *(replace(row, locators=locators) for row in mappings),
    ]


def test_the_records_of_a_signed_dual_stack_peer_fit_one_packet() -> None:
    settings = dataclasses.replace(tables.SETTINGS, relay=PublicKey(key("relay")))
    network = Network(
        Tenant(TenantId(7)), *dual_stack_host(1, 7), *dual_stack_host(2, 7), settings=settings
    )
    actions = network.ask("a1", "10.66.0.2", tenant=7)
    [reply] = replies(actions)
    assert [len(record.locators) for record in reply.records] == [3, 1]  # with the relay
    trust.verify_proof(trust.public_key(key("secret")), reply.records[0].proof, key("a2"))
    notification_bytes, reply_bytes = (len(send.datagram) for send in sent(actions))
    assert max(notification_bytes, reply_bytes) <= parts.PACKET_BYTES
