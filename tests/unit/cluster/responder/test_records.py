"""Records encoded directly from rows are byte for byte those of the codec."""

import ipaddress
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.builders.lisp_values import peer_names
from support.builders.tables import record
from wgmap.addresses import prefix_to_bytes
from wgmap.identifiers import PeerId
from wgmap.lisp.records import encode_record, read_record
from wgmap.lisp.wire import Reader
from wgmap_cluster.responder.answers import encode_mapping, join_records
from wgmap_cluster.state.prefixes import is_host
from wgmap_cluster.state.rows import Locator, Mapping

addresses = st.ip_addresses().map(lambda address: address.packed)
bytes_of_8_bits = st.integers(0, 255)
locators = st.builds(
    Locator,
    addresses,
    st.integers(1, 65535),
    bytes_of_8_bits,
    bytes_of_8_bits,
    st.just(b"") | addresses,
)
prefixes = st.builds(
    lambda address, length: prefix_to_bytes(
        ipaddress.ip_network(f"{address}/{min(length, address.max_prefixlen)}", strict=False)
    ),
    st.ip_addresses(),
    st.integers(0, 128),
)
mappings = st.builds(
    Mapping,
    st.just(0) | st.integers(1, 2**32 - 1),
    prefixes,
    st.just(1),
    st.just(b"") | st.binary(min_size=32, max_size=32),
    st.lists(locators, min_size=1, max_size=5).map(tuple),
    st.integers(0, 2**32 - 1),
    st.integers(0, 4095),
)


@given(mappings, st.just((0, "")) | st.tuples(st.integers(1, 2**63), peer_names))
def test_a_record_is_encoded_exactly_as_by_the_codec(
    mapping: Mapping, peer: tuple[int, str]
) -> None:
    peer_id, name = peer
    expected = encode_record(replace(record(mapping), peer_id=PeerId(peer_id), peer_name=name))
    assert encode_mapping(mapping, peer_id=PeerId(peer_id), peer_name=name) == expected


@given(mappings)
def test_an_encoded_record_decodes_to_the_same_mapping(mapping: Mapping) -> None:
    read = read_record(Reader(encode_mapping(mapping)))
    assert (read.eid.instance, prefix_to_bytes(read.eid.prefix)) == mapping.key
    assert {at.key or b"" for at in read.locators} == {mapping.data_key}
    assert is_host(mapping.prefix) == (read.eid.prefix.num_addresses == 1)
    assert (read.ttl_minutes, read.version) == (mapping.ttl_minutes, mapping.version)


@pytest.mark.slow
@given(st.lists(mappings, max_size=4))
def test_a_non_authoritative_answer_clears_only_the_a_bit(several: list[Mapping]) -> None:
    records = [replace(record(entry), authoritative=False) for entry in several]
    assert join_records(map(encode_mapping, several), authoritative=False) == b"".join(
        map(encode_record, records)
    )
