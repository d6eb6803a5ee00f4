"""A socket that is bound to an interface receives nothing from other interfaces.

[n: veth 192.0.2.1, 2001:db8:6::1; inner interface 10.5.0.1, fd55::1] ---- [o: neighbour]
"""

import asyncio
import ipaddress
import select
import socket

import pytest

from support.netns import netbed
from support.waiting import TIMEOUT_S
from wgmap.net.rawport import open_on_interface
from wgmap.net.udp import SocketAddress, UdpEndpoint, open_socket

pytestmark = pytest.mark.netns

IP_FREEBIND = 15  # linux/in.h; it requires no privilege
SEND = """
import socket, sys
family = socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET
with socket.socket(family, socket.SOCK_DGRAM) as sender:
    sender.sendto(sys.argv[3].encode(), (sys.argv[1], int(sys.argv[2])))
"""


@pytest.mark.parametrize(
    ("inner", "underlay", "neighbour"),
    [
        ("10.5.0.1/24", "192.0.2.1/24", "192.0.2.2/24"),
        ("fd55::1/64", "2001:db8:6::1/64", "2001:db8:6::2/64"),
    ],
)
async def test_a_neighbour_cannot_reach_a_socket_bound_to_another_interface(
    inner: str, underlay: str, neighbour: str
) -> None:
    address = ipaddress.ip_interface(inner).ip
    received: list[bytes] = []
    came = asyncio.Event()

    def take(data: bytes, source: SocketAddress) -> None:
        received.append(data)
        came.set()

    with netbed("wg") as bed:
        here = bed.namespace("n")
        other = bed.namespace("o")
        port, _ = bed.veth(here, other, [underlay], [neighbour])
        dummy = bed.name("i")
        here.ip("link", "add", dummy, "type", "bridge")
        here.ip("addr", "add", inner, "dev", dummy, *(["nodad"] if ":" in inner else []))
        here.ip("link", "set", dummy, "up")
        other.ip("route", "add", str(address), "via", str(ipaddress.ip_interface(underlay).ip))
        with here.entered():
            bound = UdpEndpoint(open_socket(address, 4342, dummy), take)
            open_one = UdpEndpoint(open_socket(address, 4344), take)
            outer = UdpEndpoint(open_socket(address, 4345, port), take)
        for endpoint in (bound, open_one, outer):
            endpoint.start()
        # The forged datagram is sent first, so it would arrive before the others.
        for udp_port, text in ((4342, "forged"), (4344, "open"), (4345, "outer")):
            other.run("python3", "-c", SEND, str(address), str(udp_port), text)
        async with asyncio.timeout(TIMEOUT_S):
            while len(received) < 2:
                came.clear()
                await came.wait()
        assert received == [b"open", b"outer"]
        assert bound.counters.received == 0
        for endpoint in (bound, open_one, outer):
            endpoint.close()


@pytest.mark.parametrize(
    ("listen", "destination"),
    [("fd55::1", "fd55::1"), ("::", "fd55::1"), ("::", "fe80::1"), ("::", "ff02::1")],
    ids=["server", "agent", "link-local", "multicast"],
)
@pytest.mark.parametrize("is_raw", [False, True])
def test_a_local_user_cannot_spoof_a_neighbours_address(
    listen: str, destination: str, is_raw: bool
) -> None:
    with netbed("wg") as bed:
        here = bed.namespace("n")
        other = bed.namespace("o")
        interface, _ = bed.veth(here, other, ["fd55::1/64", "fe80::1/64"], ["fd55::2/64"])
        with other.entered():
            neighbour = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        with here.entered():
            if is_raw:
                bound = open_on_interface(interface, 4342, 1 << 16)
            else:
                bound = open_socket(ipaddress.ip_address(listen), 4342, interface)
            witness = open_socket(ipaddress.ip_address(listen), 4344)
            forger = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
            index = socket.if_nametoindex(interface)
        with neighbour, bound, witness, forger:
            forger.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
            forger.bind(("fd55::2", 0))
            for port in (4342, 4344):
                forger.sendto(b"forged", (destination, port, 0, index))
            assert first_datagram(witness) == (b"forged", "fd55::2")
            neighbour.sendto(b"another port", ("fd55::1", 4344))
            neighbour.sendto(b"genuine", ("fd55::1", 4342))
            data, source = first_datagram(bound)
            assert data.endswith(b"genuine")  # A raw socket gets the UDP header too.
            assert source == "fd55::2"


def first_datagram(receiver: socket.socket) -> tuple[bytes, str]:
    """Wait for a datagram; return its payload and source address."""
    select.select([receiver], [], [], TIMEOUT_S)
    data, source = receiver.recvfrom(100)
    return data, source[0]
