"""Packets are read from the TUN, injected into a device, and rejected with ICMP errors."""

import ipaddress
import socket
from collections.abc import Iterator

import pytest

from support.netns import Namespace, Netbed, netbed, taken
from support.waiting import TIMEOUT_S
from wgmap.errors import UnavailableError
from wgmap.net.tun import Tun
from wgmap_agent.core import packet as ip
from wgmap_agent.core.types import Refusal
from wgmap_agent.host.packets import PacketSocket, send_error

pytestmark = pytest.mark.netns


@pytest.fixture
def bed() -> Iterator[Netbed]:
    with netbed("wh") as bed:
        yield bed


@pytest.fixture
def host(bed: Netbed) -> Namespace:
    return bed.namespace("n")


def opened(host: Namespace, name: str) -> Tun:
    with host.entered():
        tun = Tun(name)
    host.run("sysctl", "-qw", f"net.ipv6.conf.{name}.addr_gen_mode=1")
    host.ip("link", "set", name, "up")
    return tun


@pytest.mark.parametrize(("own", "peer"), [("10.66.1.1", "10.66.2.1"), ("fd66::1", "fd66::2")])
def test_a_packet_is_read_from_the_tun_and_its_rejection_reaches_the_sender_as_icmp(
    bed: Netbed, host: Namespace, own: str, peer: str
) -> None:
    name = bed.name("t")
    version = ipaddress.ip_address(own).version
    device = opened(host, name)
    host.ip("addr", "add", own, "dev", name, *(["nodad"] if version == 6 else []))
    host.ip("route", "add", peer, "dev", name, "src", own)
    with host.entered():
        client = socket.socket(
            socket.AF_INET if version == 4 else socket.AF_INET6, socket.SOCK_DGRAM
        )
        sender = PacketSocket(name)
    client.connect((peer, 9))
    client.settimeout(TIMEOUT_S)
    client.send(b"first")
    packet = taken(device.take, "a packet")
    assert packet.endswith(b"first")
    with host.entered():
        answer = ip.icmp_error(packet, Refusal.PROHIBITED)
        assert answer is not None
        send_error(*answer)
    with pytest.raises(OSError, match=r"No route to host|Permission denied"):
        client.recv(9)
    sender.send_packet(packet)
    assert taken(device.take, "a packet") == packet
    swapped = bytearray(packet)  # as the peer would answer
    first, second = (
        (slice(12, 16), slice(16, 20)) if version == 4 else (slice(8, 24), slice(24, 40))
    )
    swapped[first] = packet[second]
    swapped[second] = packet[first]
    ports = len(packet) - 5 - 8
    swapped[ports : ports + 4] = packet[ports + 2 : ports + 4] + packet[ports : ports + 2]
    device.write(bytes(swapped))
    assert client.recv(9) == b"first"
    for resource in (client, sender, device):
        resource.close()


def test_the_tun_is_persistent_and_only_one_agent_can_open_it(bed: Netbed, host: Namespace) -> None:
    name = bed.name("t")
    device = opened(host, name)
    with host.entered():
        with pytest.raises(UnavailableError, match="another process reads it"):
            Tun(name)
        device.close()
        assert name in host.ip("link")
        Tun(name).close()
        Tun(name, persistent=False).close()
    assert name not in host.ip("link")


def test_a_tun_that_another_program_removed_reports_its_removal(
    bed: Netbed, host: Namespace
) -> None:
    device = opened(host, bed.name("t"))
    assert device.take() is None
    host.ip("link", "del", bed.name("t"))
    with pytest.raises(OSError, match="File descriptor in bad state"):
        device.take()
    device.close()
