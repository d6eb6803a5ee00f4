"""The fast path parses common requests without the codec, and gets the same result."""

import ipaddress
from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import Eid, MapRequest, RequestRecord
from wgmap.lisp.sync_token import SyncToken
from wgmap_cluster.responder.lookups import parse_fastpath, parse_request

addresses = st.ip_addresses()
subnets = st.integers(0, 2**64 - 1).map(lambda bits: ipaddress.IPv6Network((bits << 64, 64)))
requests = st.builds(
    lambda nonce, source, rloc, eid, subscribe, token, refresh: MapRequest(
        nonce,
        (rloc,),
        (RequestRecord(Eid(ipaddress.ip_network(eid)), subscribe),),
        None if source is None else Eid(ipaddress.ip_network(source)),
        smr_invoked=refresh,
        xtr=None if token is None else SyncToken.decode(token).xtr(),
    ),
    st.integers(0, 2**64 - 1),
    st.none() | addresses,
    addresses,
    addresses | subnets,
    st.booleans(),
    st.none() | st.binary(min_size=24, max_size=24),
    st.booleans(),
)


SOURCE = ("fd77:676d:6170::1", 4342)


@given(requests)
def test_the_fast_path_parses_a_typical_request_like_the_codec(message: MapRequest) -> None:
    data = encode(message)
    assert parse_fastpath(data, SOURCE) == parse_request(data, DEFAULT_TENANT, SOURCE)


def in_tenant(message: MapRequest, tenant: int) -> bytes:
    """Encode a request with its EIDs in a tenant."""
    source = message.source_eid and Eid(message.source_eid.prefix, TenantId(tenant))
    records = tuple(
        RequestRecord(Eid(record.eid.prefix, TenantId(tenant))) for record in message.records
    )
    return encode(replace(message, source_eid=source, records=records))


@given(requests, st.sampled_from([0, 7, 8]), st.sampled_from([0, 7, 8]))
def test_the_fast_path_accepts_only_requests_in_the_senders_tenant(
    message: MapRequest, asked: int, own: int
) -> None:
    data = in_tenant(message, asked)
    expected = parse_request(data, TenantId(own), SOURCE) if asked == own else None
    assert parse_fastpath(data, SOURCE, TenantId(own)) == expected


@given(requests, st.sampled_from([0, 7]), st.data())
def test_the_fast_path_accepts_only_valid_requests(
    message: MapRequest, tenant: int, data: st.DataObject
) -> None:
    raw = bytearray(in_tenant(message, tenant))
    for _ in range(data.draw(st.integers(0, 3))):
        raw[data.draw(st.integers(0, len(raw) - 1))] = data.draw(st.integers(0, 255))
    cut = bytes(raw[: data.draw(st.integers(0, len(raw)))] if data.draw(st.booleans()) else raw)
    usual = parse_fastpath(cut, SOURCE, TenantId(tenant))
    if usual is None:
        return
    assert usual == parse_request(cut, TenantId(tenant), SOURCE)
    read = decode(cut)
    assert isinstance(read, MapRequest)
    (record,) = read.records
    assert record.eid.prefix.prefixlen in {record.eid.prefix.max_prefixlen, 64}
    assert not read.authoritative
    assert read.map_reply_record is None
