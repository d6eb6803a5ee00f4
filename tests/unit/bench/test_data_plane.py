"""The data ports of the benchmarks' simulated clients."""

import struct
from ipaddress import IPv4Address

import pytest

from bench.support.clients.data_plane import MAX_SESSIONS, DataPlane, echo
from wgmap.lisp.messages import Locator
from wgmap.wg.keys import PrivateKey
from wgmap_agent.core.data.agreement import Agreement, Step, Sync
from wgmap_agent.core.data.early_crypto import MessageType, Seal, Secrets, read_header
from wgmap_chaos.crowd.members import Member
from wgmap_chaos.crowd.noise import INITIATION, TRANSPORT, Handshake, answer

NEAR = IPv4Address("10.66.1.1")
FAR = IPv4Address("10.66.128.7")
AGENT = ("192.0.2.11", 51820)
MEMBER = Member(3)
ADDRESS = MEMBER.underlay[1].packed


class Port:
    """A data plane, and the datagrams that it has sent to the agent."""

    def __init__(self) -> None:
        self.sent: list[bytes] = []
        self.plane = DataPlane(self.on_send)

    def on_send(self, source: bytes, data: bytes, destination: tuple[str, int]) -> None:
        assert (source, destination) == (ADDRESS, AGENT)
        self.sent.append(data)

    def deliver(self, datagram: bytes) -> None:
        self.plane.on_datagram(MEMBER, ADDRESS, datagram, AGENT)


def udp(data: bytes) -> bytes:
    header = struct.pack("!BBHHHBBH", 0x45, 0, 28 + len(data), 1, 0, 64, 17, 0)
    ports = struct.pack("!HHHH", 5000, 9000, 8 + len(data), 0)
    return header + NEAR.packed + FAR.packed + ports + data


def test_udp_is_echoed_without_wireguards_padding() -> None:
    reply = echo(udp(b"number") + bytes(6))
    assert reply is not None
    assert reply[12:20] == FAR.packed + NEAR.packed
    assert struct.unpack("!HH", reply[20:24]) == (9000, 5000)
    assert reply[28:] == b"number"


@pytest.mark.parametrize("data", [b"", bytes(40), b"\x45" + bytes(39), b"\x60" + bytes(60)])
def test_only_ipv4_udp_packets_are_echoed(data: bytes) -> None:
    assert echo(data) is None


def test_simulated_clients_have_reproducible_keys_and_unique_addresses() -> None:
    assert Member(7).control_key.public == Member(7).control_key.public
    assert Member(7).control_key.public != Member(7).data_key.public
    assert len({address for number in range(300) for address in Member(number).underlay}) == 600


def test_only_the_latest_sessions_carry_packets() -> None:
    port = Port()
    key = PrivateKey.generate()
    sessions = []
    for number in range(MAX_SESSIONS + 1):
        handshake = Handshake(key, MEMBER.data_key.public, number + 1.0)
        port.deliver(handshake.message)
        sessions.append(handshake.finish(port.sent.pop()))
    port.deliver(sessions[-1].seal(udp(b"x")))
    assert sessions[-1].open(port.sent.pop())[28:29] == b"x"
    port.deliver(sessions[0].seal(udp(b"x")))
    port.deliver(sessions[-1].seal(b""))
    port.deliver(b"\4garbage")
    assert not port.sent


def test_an_early_packet_that_overtakes_its_notification_is_echoed() -> None:
    port = Port()
    key = PrivateKey(b"\xff" * 32)
    nonce = 3 << 62
    [seal] = Secrets(key).seals(nonce, MEMBER.data_key.public, asked=True)
    port.deliver(seal.seal(MessageType.PACKET, 1, udp(b"x")))
    assert not port.sent
    peer = Locator(IPv4Address(AGENT[0]), AGENT[1], key.public)
    port.plane.on_contact(MEMBER, ADDRESS, nonce, peer)
    *initiations, acknowledgement, reply = port.sent
    assert len(initiations) == (MEMBER.data_key.public < key.public)
    for initiation in initiations:
        assert initiation[0] == INITIATION
        port.deliver(answer(key, initiation, 1).response)
        assert port.sent[-1][0] == TRANSPORT
    headers = [read_header(acknowledgement), read_header(reply)]
    assert [header and header.type for header in headers] == [
        MessageType.ACKNOWLEDGEMENT,
        MessageType.PACKET,
    ]
    assert (seal.open(reply) or b"")[28:] == b"x"


def known_to(port: Port, key: PrivateKey) -> Seal:
    """Make an agent known to the member; return the keys of a contact without a notification."""
    port.plane.on_contact(
        MEMBER, ADDRESS, 3 << 62, Locator(IPv4Address(AGENT[0]), AGENT[1], key.public)
    )
    port.sent.clear()
    return Secrets(key).seals(7, MEMBER.data_key.public, asked=True)[0]


def test_an_mtu_probe_is_answered_with_its_size() -> None:
    port = Port()
    seal = known_to(port, PrivateKey.generate())
    port.deliver(seal.seal(MessageType.MTU_PROBE, 1420, bytes(1420)))
    [reply] = port.sent
    assert read_header(reply) == (MessageType.MTU_ANSWER, 1420, 7)
    assert seal.open(reply) == b""


@pytest.mark.parametrize("is_initiator", [False, True])
def test_after_a_handshake_reset_only_the_side_with_the_lower_key_initiates(
    is_initiator: bool,
) -> None:
    port = Port()
    keys = (PrivateKey.generate() for _ in range(10_000))
    key = next(key for key in keys if (MEMBER.data_key.public < key.public) == is_initiator)
    seal = known_to(port, key)
    agent = Agreement()
    agent.begin(1)
    for step in (Step.GONE, Step.OPEN):
        port.deliver(seal.seal(MessageType.SYNC, 0, agent.message().encode()))
        sync = Sync.decode(seal.open(port.sent.pop()) or b"")
        assert sync is not None
        agent.on_sync(sync, 1)
        assert agent.step is step
    for _ in range(2):
        port.deliver(seal.seal(MessageType.SYNC, 0, agent.message().encode()))
    assert [message[0] for message in port.sent] == [INITIATION] * is_initiator
