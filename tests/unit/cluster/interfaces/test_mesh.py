"""Handshakes, resets and endpoints of the WireGuard mesh between servers."""

import ipaddress
from dataclasses import replace

import pytest

from support.fakes.interface import MemoryInterface
from wgmap.addresses import Endpoint, HostPort, host_prefix
from wgmap.wg.interface import InterfaceConfig, PeerConfig
from wgmap.wg.keys import PublicKey
from wgmap_cluster.interfaces.activity import SESSION_TIMEOUT_S
from wgmap_cluster.interfaces.mesh import (
    HANDSHAKE_TIMEOUT_S,
    KEEPALIVE_S,
    LOST_AFTER_S,
    MeshPlan,
)
from wgmap_cluster.state.rows import Server, ServerEndpoint

LOW = PublicKey(bytes([1]) * 32)
HIGH = PublicKey(bytes([9]) * 32)
ROAMED = Endpoint(ipaddress.ip_address("198.51.100.7"), 7)


def server(key: PublicKey, underlay: str) -> Server:
    return Server(
        name=str(key[0]),
        mesh_key=bytes(key),
        control_key=bytes(32),
        endpoints=(ServerEndpoint(underlay, 51822),),
        mesh_port=51821,
        mesh_address=ipaddress.ip_address(f"fd77:6d65::{key[0]}").packed,
        control_address=bytes(16),
    )


def peer_config(row: Server) -> PeerConfig:
    endpoint = Endpoint.parse(f"{row.endpoints[0].host}:51821")
    prefixes = (host_prefix(ipaddress.ip_address(row.mesh_address)),)
    return PeerConfig(PublicKey(row.mesh_key), endpoint, prefixes, KEEPALIVE_S)


SERVERS = {"low": server(LOW, "192.0.2.1"), "high": server(HIGH, "192.0.2.9")}
TO_LOW = peer_config(SERVERS["low"])
TO_HIGH = peer_config(SERVERS["high"])


class Side:
    """One server's mesh plan, applied to an in-memory WireGuard device."""

    def __init__(self, own: PublicKey, device: MemoryInterface | None = None) -> None:
        self.device = device or MemoryInterface()
        self.other = HIGH if own == LOW else LOW
        self.plan = MeshPlan(own)
        self.plan.update(SERVERS)

    async def step(self, now: float, *, refresh_endpoints: bool = False) -> list[PeerConfig]:
        changes = self.plan.step(now, await self.device.read(), refresh_endpoints=refresh_endpoints)
        await self.device.configure(InterfaceConfig(peers=tuple(changes)))
        return changes

    def hears(self, rx_bytes: int, endpoint: Endpoint | None = None) -> None:
        """Simulate packets arriving from the other server."""
        known = self.device.peers[self.other]
        at = endpoint or known.endpoint or TO_LOW.endpoint
        state = replace(known, last_handshake=1e9, rx_bytes=rx_bytes, endpoint=at)
        self.device.peers[self.other] = state


async def established(own: PublicKey) -> Side:
    """Return a side whose tunnel was established at 1 s."""
    side = Side(own)
    await side.step(0)
    side.hears(148)
    await side.step(1)
    return side


async def test_the_server_with_the_lower_key_initiates_the_handshake_at_once() -> None:
    assert await Side(LOW).step(0) == [TO_HIGH]


async def test_the_server_with_the_higher_key_initiates_only_after_a_timeout() -> None:
    side = Side(HIGH)
    assert await side.step(0) == [PeerConfig(LOW, allowed_ips=TO_LOW.allowed_ips)]
    assert side.device.peers[LOW].endpoint is None
    assert await side.step(HANDSHAKE_TIMEOUT_S - 0.01) == []
    assert await side.step(HANDSHAKE_TIMEOUT_S) == [TO_LOW]
    assert await side.step(HANDSHAKE_TIMEOUT_S + 60) == [], (
        "that it repeats would cross with the other's"
    )


async def test_a_new_server_keeps_its_tunnels_while_it_replays_old_tables() -> None:
    side = await established(LOW)
    side.plan.update(SERVERS, index=100)
    # It has kept its keys from an earlier life, so the old table lists it.
    side.plan.update({**SERVERS, "high": server(PublicKey(bytes([5]) * 32), "192.0.2.9")}, index=9)
    assert await side.step(2) == []


async def test_the_server_with_the_higher_key_does_not_initiate_after_a_timely_handshake() -> None:
    side = Side(HIGH)
    await side.step(0)
    side.hears(148)
    assert await side.step(0.5) == [PeerConfig(LOW, keepalive_s=KEEPALIVE_S, update_only=True)]
    assert await side.step(HANDSHAKE_TIMEOUT_S + 1) == []


async def test_the_server_with_the_lower_key_retries_the_handshake_with_backoff() -> None:
    side = Side(LOW)
    repeated = []
    await side.step(0)
    for tenth in range(1, 1300):
        if changes := await side.step(tenth / 10):
            assert changes == [PeerConfig(HIGH, remove=True), TO_HIGH]
            repeated.append(tenth / 10)
    assert repeated == [1.0, 3.0, 7.0, 15.0, 31.0, 61.0, 91.0, 121.0]


async def test_an_established_tunnel_is_left_alone_while_packets_come() -> None:
    side = await established(LOW)
    for second in range(2, 1000):
        side.hears(148 + second, ROAMED)
        assert await side.step(second) == []
    assert side.plan.observations(1000) == {"9": ROAMED.address.packed}
    side.hears(5000, TO_HIGH.endpoint)
    await side.step(1000)
    assert side.plan.observations(1000) == {"9": b""}
    assert side.plan.observations(1000 + LOST_AFTER_S) == {}


@pytest.mark.parametrize("own", [LOW, HIGH])
async def test_both_servers_reset_a_peer_at_its_last_endpoint_after_180_s_of_silence(
    own: PublicKey,
) -> None:
    side = await established(own)
    side.hears(149, ROAMED)
    await side.step(2)
    assert not any(change.remove for change in await side.step(SESSION_TIMEOUT_S + 1))
    removed, added = await side.step(SESSION_TIMEOUT_S + 2)
    assert removed == PeerConfig(side.other, remove=True)
    assert (added.endpoint, added.keepalive_s) == (ROAMED, KEEPALIVE_S)


async def test_a_restarted_daemon_touches_nothing_of_an_established_mesh() -> None:
    assert await Side(LOW, (await established(LOW)).device).step(2) == []


async def test_the_server_with_the_higher_key_still_waits_after_a_restart() -> None:
    first = Side(HIGH)
    await first.step(0)
    second = Side(HIGH, first.device)
    assert await second.step(5) == []
    assert await second.step(5 + HANDSHAKE_TIMEOUT_S) != []


async def test_mesh_peers_follow_added_moved_and_removed_servers() -> None:
    side = await established(LOW)
    third = PublicKey(bytes([5]) * 32)
    side.plan.update({**SERVERS, "third": server(third, "192.0.2.5")})
    (added,) = await side.step(2)
    assert added.key == third
    moved = {"low": SERVERS["low"], "high": server(HIGH, "192.0.2.99")}
    side.plan.update(moved)
    assert await side.step(3) == [PeerConfig(third, remove=True)], "it is still heard"
    (corrected,) = await side.step(1 + LOST_AFTER_S)
    assert corrected == PeerConfig(HIGH, peer_config(moved["high"]).endpoint, update_only=True)
    assert side.plan.peers.keys() == {HIGH}


async def test_allowed_ips_changed_by_another_program_are_restored() -> None:
    side = await established(LOW)
    side.device.peers[HIGH] = replace(side.device.peers[HIGH], allowed_ips=())
    allowed = (host_prefix(ipaddress.ip_address("fd77:6d65::9")),)
    assert await side.step(2) == [PeerConfig(HIGH, None, allowed, update_only=True)]


async def test_refreshing_endpoints_sets_the_current_endpoint_again() -> None:
    side = await established(LOW)
    side.hears(149, ROAMED)
    assert await side.step(2, refresh_endpoints=True) == [
        PeerConfig(HIGH, ROAMED, update_only=True)
    ]


@pytest.mark.parametrize("own", [LOW, HIGH])
@pytest.mark.parametrize("was_heard", [False, True])
async def test_all_candidate_endpoints_of_a_silent_peer_are_tried(
    own: PublicKey, was_heard: bool
) -> None:
    side = await established(own) if was_heard else Side(own)
    side.plan = MeshPlan(own, {str(side.other[0]): HostPort("203.0.113.5", 0)})
    side.plan.update(SERVERS)
    tried = set()
    for second in range(2, 20):
        await side.step(second)
        tried.add(str(side.device.peers[side.other].endpoint))
    assert tried - {"None"} == {f"192.0.2.{side.other[0]}:51821", "203.0.113.5:51821"}


async def test_the_name_of_a_peer_is_resolved_again_when_it_falls_silent() -> None:
    side = Side(LOW)
    side.plan.update({**SERVERS, "high": server(HIGH, "high.example")})
    assert await side.step(0) == [PeerConfig(HIGH, allowed_ips=TO_HIGH.allowed_ips)]
    assert side.plan.take_names(0) == {"high.example"}
    side.plan.on_resolved("high.example", (ipaddress.ip_address("192.0.2.9"),))
    assert await side.step(1) == [TO_HIGH]
    side.hears(148)
    await side.step(2)
    assert side.plan.take_names(2) == set()
    await side.step(2 + LOST_AFTER_S)
    assert side.plan.take_names(2 + LOST_AFTER_S) == {"high.example"}
    side.plan.on_resolved("high.example", (ROAMED.address,))
    side.plan.on_resolved("high.example", ())
    (change,) = await side.step(30)
    assert change.endpoint == Endpoint(ROAMED.address, 51821)
