"""The indexes of enrolled prefixes agree with a search of all of them."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, PeerNumber
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.prefixes import around, covers, is_covered
from wgmap_cluster.state.rows import Peer, tombstone
from wgmap_cluster.state.state import State


@st.composite
def prefixes(draw: st.DrawFn) -> PackedPrefix:
    """Draw from few addresses, so that many prefixes are nested."""
    size = draw(st.sampled_from((4, 16)))
    address = draw(st.sampled_from((b"\x00", b"\x0a", b"\x0b", b"\xff"))) * size
    return around(address, draw(st.sampled_from((0, 1, 7, 8, 9, 8 * size - 1, 8 * size))))


@pytest.mark.slow
@settings(deadline=None)
@given(st.dictionaries(prefixes(), st.booleans()), st.lists(prefixes(), min_size=1))
def test_queries_for_covering_contained_and_outside_prefixes_match_a_linear_scan(
    stays: dict[bytes, bool], asked: list[PackedPrefix]
) -> None:
    state = State()
    numbers = {prefix: number for number, prefix in enumerate(stays, 1)}
    for prefix, number in numbers.items():
        state.put(
            Peer(
                PeerNumber(number),
                f"p{number}",
                b"",
                b"",
                DEFAULT_TENANT,
                PeerSpec((PackedPrefix(prefix),)),
            )
        )
    for prefix in (prefix for prefix in stays if not stays[prefix]):
        state.put(tombstone(state.peers[PeerNumber(numbers.pop(prefix))]))

    for network in asked:
        wider = sorted(
            (prefix for prefix in numbers if covers(PackedPrefix(prefix), network)), reverse=True
        )
        assert [prefix for (_, prefix), _ in state.owners((DEFAULT_TENANT, network))] == wider
        inside = {
            number for prefix, number in numbers.items() if covers(network, PackedPrefix(prefix))
        }
        assert state.first_owner_inside((DEFAULT_TENANT, network)) in (inside or {0})
    outside = {prefix for prefix in numbers if not is_covered(PackedPrefix(prefix), asked)}
    assert state.first_prefix_outside(DEFAULT_TENANT, asked) in (outside or {b""})
