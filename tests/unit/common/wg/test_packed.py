"""The packed peers of a dump agree with the decoded ones, and are compared without decoding."""

import struct
from ipaddress import IPv6Address, IPv6Network, ip_address, ip_network
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.fakes.interface import pack_peer
from wgmap.addresses import Endpoint
from wgmap.net.netlink import NLA_F_NESTED, attribute, iter_attributes
from wgmap.wg import genl, packed
from wgmap.wg.interface import PeerState, WireGuardError
from wgmap.wg.keys import PublicKey

OWN, RELAYED = (IPv6Address(text).packed for text in ("fd77::1", "fd88::1"))
endpoints = st.builds(Endpoint, st.ip_addresses(), st.integers(1, 65535))
hosts = st.ip_addresses(v=6).map(lambda address: IPv6Network(address.packed))


def peer_lists(prefixes: st.SearchStrategy, most: int) -> st.SearchStrategy[list[PeerState]]:
    peers = st.builds(
        PeerState,
        key=st.binary(min_size=32, max_size=32).map(PublicKey),
        endpoint=st.none() | endpoints,
        allowed_ips=st.lists(prefixes, min_size=1, max_size=most).map(tuple),
        keepalive_s=st.integers(0, 65535),
        last_handshake=st.none() | st.integers(1, 1 << 33).map(float),
        rx_bytes=st.integers(0, (1 << 64) - 1),
        tx_bytes=st.just(7),
    )
    return st.lists(peers, min_size=1, max_size=8, unique_by=lambda peer: peer.key)


def element(peer: PeerState, prefixes: slice, *, extra: bytes = b"") -> bytes:
    """Encode a peer with some of its prefixes as Linux does. A continuation has no settings."""
    data = attribute(1, peer.key)
    if prefixes.start is None:
        data += attribute(2, bytes(32))
        data += attribute(6, struct.pack("=qq", int(peer.last_handshake or 0), 0))
        data += attribute(5, struct.pack("=H", peer.keepalive_s))
        data += attribute(8, struct.pack("=Q", peer.tx_bytes))
        data += attribute(7, struct.pack("=Q", peer.rx_bytes))
        data += attribute(10, struct.pack("=I", 1))
        data += attribute(4, packed.pack_endpoint(peer.endpoint)) if peer.endpoint else b""
    data += attribute(9 | NLA_F_NESTED, packed.pack_prefixes(peer.allowed_ips[prefixes]))
    return attribute(NLA_F_NESTED, data + extra)


def dump_of(*lists: bytes) -> genl.GenlDump:
    return genl.GenlDump("wg0", [genl.Message(0, {genl.WGDEVICE_A_PEERS: each}) for each in lists])


def rows(dump: genl.GenlDump) -> list[tuple[object, ...]]:
    return [row for batch in dump.packed_peers() for row in zip(*batch, strict=True)]


@given(peer_lists(hosts, 2), st.integers(0, 7), st.integers(0, 1))
def test_a_servers_peers_are_read_in_batches_also_if_a_message_ends_within_one(
    peers: list[PeerState], position: int, prefixes_before: int
) -> None:
    position %= len(peers)
    whole = [element(peer, slice(None)) for peer in peers]
    first = b"".join(whole[:position]) + element(peers[position], slice(prefixes_before))
    second = element(peers[position], slice(prefixes_before, None)) + b"".join(
        whole[position + 1 :]
    )
    dump = dump_of(first, second)
    assert rows(dump) == list(map(pack_peer, peers))
    assert len(list(dump.packed_peers())) <= 3


@given(peer_lists(hosts | st.just(ip_network("10.0.0.0/8")), 4), st.sets(st.integers(0, 7)))
def test_peers_with_other_prefixes_or_unknown_attributes_are_read_too(
    peers: list[PeerState], extended: set[int]
) -> None:
    elements = (
        element(peer, slice(None), extra=attribute(99, b"new") if position in extended else b"")
        for position, peer in enumerate(peers)
    )
    assert rows(dump_of(b"".join(elements))) == list(map(pack_peer, peers))


def test_a_truncated_list_of_peers_is_an_error() -> None:
    peer = PeerState(PublicKey(bytes(32)), None, (IPv6Network(OWN),), 0, None, 0, 0)
    with pytest.raises(WireGuardError, match="EPROTO"):
        rows(dump_of((3 * element(peer, slice(None)))[:-8]))


@given(endpoints | st.just(Endpoint(ip_address("fe80::1%3"), 1)))
def test_the_text_of_a_packed_endpoint_is_parsed_to_the_same_endpoint(endpoint: Endpoint) -> None:
    assert Endpoint.parse(packed.endpoint_text(packed.pack_endpoint(endpoint))) == endpoint
    assert packed.endpoint_text(packed.pack_endpoint(endpoint._replace(port=0))) == ""


def test_equal_hosts_are_recognized_in_both_orders_without_decoding() -> None:
    with patch.object(packed, "unpack_prefixes", side_effect=AssertionError):
        for order in ((OWN, RELAYED), (RELAYED, OWN)):
            assert packed.are_hosts(packed.pack_prefixes(map(IPv6Network, order)), (OWN, RELAYED))


def test_hosts_are_compared_by_their_meaning_if_the_bytes_differ() -> None:
    [(_, prefix)] = iter_attributes(packed.pack_prefixes([IPv6Network(OWN)]))
    reordered = b"".join(attribute(*each) for each in reversed(list(iter_attributes(prefix))))
    assert packed.are_hosts(attribute(NLA_F_NESTED, reordered), (OWN,))
    for others in ([], [RELAYED], [OWN, RELAYED], ["fd77::/64"]):
        assert not packed.are_hosts(packed.pack_prefixes(map(IPv6Network, others)), (OWN,))
