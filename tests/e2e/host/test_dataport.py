"""Early messages share the data port with WireGuard, in both address families."""

import socket
from collections.abc import Iterator
from ipaddress import ip_address

import pytest

from support.netns import Namespace, netbed, taken
from support.waiting import TIMEOUT_S
from wgmap.addresses import Endpoint
from wgmap.net import rawport
from wgmap_agent.host.dataport import DataPort

pytestmark = pytest.mark.netns

PORT = 51820
ADDRESSES = {
    socket.AF_INET: ("192.0.2.1", "192.0.2.2"),
    socket.AF_INET6: ("2001:db8::1", "2001:db8::2"),
}


@pytest.fixture(params=ADDRESSES, ids=["ipv4", "ipv6"])
def family(request: pytest.FixtureRequest) -> socket.AddressFamily:
    chosen: socket.AddressFamily = request.param
    return chosen


@pytest.fixture
def hosts() -> Iterator[tuple[Namespace, Namespace]]:
    with netbed("wh") as bed:
        left = bed.namespace("l")
        right = bed.namespace("r")
        near = ["192.0.2.1/24", "2001:db8::1/64"]
        far = ["192.0.2.2/24", "2001:db8::2/64"]
        bed.veth(left, right, near, far)
        yield left, right


def receive(port: DataPort, what: str) -> tuple[Endpoint, bytes]:
    """Wait for a message, read it as the agent does, and return its source and content."""
    received = taken(lambda: rawport.receive(port.socket), what)
    port.last_received = received
    return received.source, received.data


@pytest.mark.guarantee
def test_the_agent_receives_only_its_own_messages_and_wireguard_receives_all_datagrams(
    hosts: tuple[Namespace, Namespace], family: socket.AddressFamily
) -> None:
    here, there = (Endpoint(ip_address(address), PORT) for address in ADDRESSES[family])
    with hosts[0].entered():
        sender = DataPort(family, PORT, mark=7)
    with hosts[1].entered():
        receiver = DataPort(family, PORT, mark=0)
        wireguard = socket.socket(family, socket.SOCK_DGRAM)
    wireguard.bind((str(there.address), PORT))
    wireguard.settimeout(TIMEOUT_S)
    small = b"\xe1\0\0\0first"
    large = b"\xe2" + bytes(1600)  # in two fragments
    for message in (small, b"\x01\0\0\0handshake", large):
        sender.send(there, message)
        assert wireguard.recv(2000) == message  # This verifies the checksum too.
    assert receive(receiver, "a message") == (here, small)
    assert receive(receiver, "a message") == (here, large)
    with pytest.raises(BlockingIOError):
        rawport.receive(receiver.socket)
    for sock in (sender, receiver, wireguard):
        sock.close()


def test_a_reply_uses_the_requests_destination_address_as_its_source(
    hosts: tuple[Namespace, Namespace], family: socket.AddressFamily
) -> None:
    here, there = (Endpoint(ip_address(address), PORT) for address in ADDRESSES[family])
    second = Endpoint(there.address + 7, PORT)
    [port] = [word for word in hosts[1].run("ls", "/sys/class/net").split() if word != "lo"]
    added = f"{second.address}/{24 if family == socket.AF_INET else 64}", "dev", port
    hosts[1].ip("addr", "add", *added, *([] if family == socket.AF_INET else ["nodad"]))
    with hosts[0].entered():
        asker = DataPort(family, PORT, mark=0)
    with hosts[1].entered():
        other = DataPort(family, PORT, mark=0)
    for to in (second, there, second):
        asker.send(to, b"\xe1\0\0\0early")
        assert receive(other, "a message")[0] == here
        other.send(here, b"\xe2\0\0\0answer")
        assert receive(asker, "an answer")[0] == to
    hosts[1].ip("addr", "del", *added)
    other.send(here, b"\xe2\0\0\0again")
    assert receive(asker, "one from the address that is left")[0] == there
    asker.close()
    other.close()
