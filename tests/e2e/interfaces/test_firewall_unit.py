"""A daemon's firewall unit keeps local users out of the control tunnel, but not out of its relay.

[h: host with the rules, fd55::1] ---- veth, standing for the control tunnel ---- [o: fd55::2]
"""

import os
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from pathlib import Path

import jinja2
import pytest

from support.netns import Namespace, Netbed, netbed
from support.waiting import TIMEOUT_S
from wgmap.addresses import Endpoint
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol.dns import DNS_PORT
from wgmap.wg.interface import Backend, InterfaceConfig, PeerConfig
from wgmap.wg.keys import PrivateKey

pytestmark = pytest.mark.netns

TEMPLATE = Path(__file__).parents[3] / "deploy/ansible/roles/common/templates/firewall.nft.j2"
HOST = "fd55::1"
OTHER = "fd55::2"
DATA_PORT = 51820
ROOT_UID = 0
DAEMON_UID = 1
USER_UID = 65534
WIREGUARD_DATA = b"\4\0\0\0" + bytes(28)


@dataclass
class Site:
    """A host with the rules of an agent, and the far end of its control tunnel."""

    bed: Netbed
    host: Namespace
    other: Namespace


@pytest.fixture
def site() -> Iterator[Site]:
    with netbed("fu") as bed:
        host = bed.namespace("h")
        other = bed.namespace("o")
        interface, _ = bed.veth(host, other, [f"{HOST}/64"], [f"{OTHER}/64"])
        rules = jinja2.Template(TEMPLATE.read_text(), trim_blocks=True).render(
            # Unlike a tunnel, a veth needs neighbour discovery.
            common_open={interface: "meta l4proto { udp, ipv6-icmp }"},
            common_service="wgmap-agent",
            common_user="daemon",
        )
        host.run("nft", rules)
        yield Site(bed, host, other)


def udp_socket(namespace: Namespace, uid: int = ROOT_UID) -> socket.socket:
    """Return a socket that belongs to a user, as ``meta skuid`` sees it."""
    with namespace.entered():
        os.seteuid(uid)
        try:
            opened = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        finally:
            os.seteuid(ROOT_UID)
    opened.settimeout(TIMEOUT_S)
    return opened


def may_send(site: Site, uid: int, port: int, data: bytes) -> bool:
    with udp_socket(site.host, uid) as sender:
        try:
            sender.sendto(data, (OTHER, port))
        except PermissionError:
            return False
    return True


def test_only_the_daemon_and_root_speak_with_the_address_of_a_host(site: Site) -> None:
    """Any other user could register as this agent, or write to the log as this server."""
    for port, data in ((LISP_PORT, WIREGUARD_DATA), (DNS_PORT, WIREGUARD_DATA), (DATA_PORT, b"x")):
        verdicts = [may_send(site, uid, port, data) for uid in (ROOT_UID, DAEMON_UID, USER_UID)]
        assert verdicts == [True, True, False], port
    # The kernel's WireGuard sends this on behalf of a user, as in the next test.
    assert may_send(site, USER_UID, DATA_PORT, WIREGUARD_DATA)


async def test_the_traffic_of_any_user_can_be_relayed(site: Site, backend: Backend) -> None:
    """A data tunnel runs inside the control tunnel. Only the kernel's keeps the packets' owner."""
    keys = [PrivateKey.generate(), PrivateKey.generate()]
    for namespace, label, own_key, peer_key, address, peer_address in (
        (site.host, "a", keys[0], keys[1], "fd66::1", OTHER),
        (site.other, "b", keys[1], keys[0], "fd66::2", HOST),
    ):
        with namespace.entered():
            device = await backend.open(site.bed.name(label))
        endpoint = Endpoint(ip_address(peer_address), DATA_PORT)
        peer = PeerConfig(peer_key.public, endpoint, (ip_network("fd66::/64"),))
        await device.configure(InterfaceConfig(own_key, listen_port=DATA_PORT, peers=(peer,)))
        await device.close()
        namespace.ip("addr", "add", f"{address}/64", "dev", device.name, "nodad")
        namespace.ip("link", "set", device.name, "up")
    with udp_socket(site.host, USER_UID) as sender, udp_socket(site.other) as receiver:
        receiver.bind(("fd66::2", 0))
        # A packet that waits for the handshake loses its owner, so only the second one has it.
        for data in (b"first", b"second"):
            sender.sendto(data, receiver.getsockname())
            assert receiver.recv(64) == data
