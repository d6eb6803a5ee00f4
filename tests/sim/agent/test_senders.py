"""No sender uses up the lookups or the tunnels of the other senders behind the same agent."""

from collections.abc import Callable
from ipaddress import IPv4Network

import pytest

from support.sim.agents.application import ONE_WAY, ip_packet
from support.sim.agents.host import OVERLAY, Host
from support.sim.agents.lab import Lab
from wgmap.addresses import Endpoint, IPAddress
from wgmap.net.rawport import build_packet
from wgmap_agent.core.settings import Settings

LAN = IPv4Network("10.66.100.0/24")
OTHER_LAN = IPv4Network("10.66.101.0/24")
CLIENT_PORT = 40_000


def start_router(peers: int, settings: Settings) -> tuple[Lab, Host, list[Host]]:
    lab = Lab(delay=0.01, agents=peers, settings=settings)
    others = list(lab.hosts)
    router = lab.add_host(peers + 1, subnets=[str(LAN), str(OTHER_LAN)])
    lab.start()
    return lab, router, others


def datagram(source: Endpoint, destination: IPAddress) -> bytes:
    packet = build_packet(source, Endpoint(destination, 9), b"")
    return packet[:2] + len(packet).to_bytes(2) + packet[4:]  # The kernel would set the length.


@pytest.mark.slow
@pytest.mark.parametrize(
    "scanner",
    [
        pytest.param(lambda _: Endpoint(LAN[2], CLIENT_PORT), id="a neighbour"),
        pytest.param(lambda turn: Endpoint(OTHER_LAN[turn % 250], CLIENT_PORT), id="many sources"),
        pytest.param(lambda _: Endpoint(LAN[1], 443), id="answers to a peer's subnet"),
    ],
)
def test_an_address_scan_does_not_starve_the_lookups_of_other_senders(
    scanner: Callable[[int], Endpoint],
) -> None:
    lab, router, peers = start_router(3, Settings(max_lookups=32, lookups_per_s=20))
    for turn in range(600):
        lab.after(turn / 200, router.route, datagram(scanner(turn), OVERLAY[5000 + turn]))
    lab.run(1.002)
    assert router.counter("lookup_limit_reached")
    for peer in peers:
        router.route(datagram(Endpoint(LAN[1], CLIENT_PORT), peer.eid))
    lab.run(0.5)
    assert [len(peer.app.received) for peer in peers] == [1, 1, 1]


def test_a_full_table_evicts_a_tunnel_of_the_sender_with_the_most_tunnels() -> None:
    lab, router, (first, *many, last) = start_router(6, Settings(max_tunnels=4))
    for source, peer in [(LAN[1], first), *((LAN[2], each) for each in many), (LAN[3], last)]:
        router.route(ip_packet(source, peer.eid, ONE_WAY))
        lab.run(1)
    assert last.app.received
    assert router.data.peers.keys() == {peer.data_key for peer in (first, *many[:2], last)}


@pytest.mark.slow
@pytest.mark.parametrize("pause_s", [0.021, 1.0], ids=["during the handshake", "after it"])
def test_a_sender_cannot_evade_its_tunnel_quota_by_opening_tunnels_with_dns_queries(
    pause_s: float,
) -> None:
    lab, router, peers = start_router(10, Settings(max_tunnels=8))
    for peer in peers[:4]:
        router.resolve(peer.name, may_contact=True)
        lab.run(pause_s)
        router.route(ip_packet(LAN[1], peer.eid, ONE_WAY))
        lab.run(1)
    neighbours_peers = peers[4:7]
    for peer in peers[4:]:
        source = OTHER_LAN[1] if peer in neighbours_peers else LAN[1]
        router.route(ip_packet(source, peer.eid, ONE_WAY))
        lab.run(1)
    assert router.counter("tunnel_setup_limit_reached")
    assert [router.tunnel_state(peer) for peer in neighbours_peers] == ["up"] * 3
