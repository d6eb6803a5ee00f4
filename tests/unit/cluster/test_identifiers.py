"""Identifiers have their own types for mypy, and none on the wire.

Strict mypy reports a ``type: ignore`` that suppresses nothing. So ``make check`` fails as soon as
it accepts one of the swaps below.
"""

import msgspec

from wgmap.identifiers import PackedPrefix, PeerId, PeerNumber, TenantId
from wgmap_cluster.responder.shares import poll_account, tenant_of
from wgmap_cluster.state.prefixes import covers, host
from wgmap_cluster.state.rows import Tenant
from wgmap_cluster.state.state import State


def test_only_mypy_notices_another_identifier_in_place_of_a_tenants() -> None:
    acme = Tenant(TenantId(7), name="acme")
    state = State()
    state.put(acme)
    assert state.tenant(PeerNumber(7)) is acme  # type: ignore[arg-type]
    assert state.tenant(PeerId(7)) is acme  # type: ignore[arg-type]


def test_a_poll_account_is_no_tenant_but_belongs_to_one() -> None:
    account = poll_account(TenantId(7))
    assert State().tenant(account) is None  # type: ignore[arg-type]
    assert tenant_of(account) == tenant_of(TenantId(7)) == 7


def test_only_mypy_notices_an_address_in_place_of_a_prefix() -> None:
    network = PackedPrefix(bytes((8, 10, 0, 0, 0)))
    address = bytes((10, 0, 0, 1))
    assert covers(network, host(address))
    assert not covers(network, address)  # type: ignore[arg-type]


def test_the_types_do_not_show_in_an_encoded_row() -> None:
    row = Tenant(TenantId(7), (PackedPrefix(bytes((8, 10, 0, 0, 0))),))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(row))[:3] == [8, 7, [b"\x08\x0a\0\0\0"]]
