"""The state machine against a model, and its determinism, over random histories."""

import ipaddress
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from msgspec.structs import replace

from support.builders.state_machine import (
    ORIGIN,
    Driver,
    address_of,
    bootstrap,
    commit,
    enrol,
    invite_server,
    join_server,
    key,
    load_snapshot,
    locator,
    new,
    prefix,
    register,
    revision,
    server,
    set_peer,
    set_tenant,
)
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber, TenantId
from wgmap_cluster.state import audit, commands, peers
from wgmap_cluster.state.commands import (
    MAX_COMMAND_BYTES,
    Command,
    CommandError,
    CreateToken,
    DeletePeer,
    DeleteTenant,
    Done,
    Enrol,
    Expire,
    Refused,
    RemoveServer,
    Renew,
    RestoreBegin,
    RestoreEnd,
    RestoreRows,
    RetireServer,
    Revoke,
    RevokeToken,
    SetPeer,
    SetSuspended,
    SetTenant,
    SuspendTenant,
    decode,
    encode,
)
from wgmap_cluster.state.machine import CHUNK_BYTES, Machine, SnapshotError, digest
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.registration import sorted_mappings
from wgmap_cluster.state.rows import (
    Cluster,
    Mapping,
    Peer,
    Role,
    Row,
    Tenant,
    Token,
    VersionFloor,
    is_newer,
    next_version,
    pack,
    tombstone,
    unpack,
)
from wgmap_cluster.state.state import State
from wgmap_cluster.state.tenants import etag

PEERS = st.integers(1, 4)
PREFIXES = ("10.66.0.0/16", "10.66.1.0/24", "10.66.1.7/32", "10.66.2.0/24", "fd66::1/128")
SOME_PREFIXES = st.lists(st.sampled_from(PREFIXES), max_size=3, unique=True)
ADDRESSES = st.sampled_from(("192.0.2.11", "192.0.2.12", "2001:db8:6::11"))
SPECS = st.builds(
    lambda texts, limit: PeerSpec(tuple(map(prefix, texts)), limit=limit),
    SOME_PREFIXES,
    st.integers(0, 2),
)
TTLS = st.sampled_from((0, 1, 2))


def some_rows(number: int, prefixes: list[str], version: int) -> Iterator[Row]:
    """Yield rows of a peer as a backup has them."""
    wide = tuple(sorted(map(prefix, prefixes)))
    yield Cluster(version_floor=version, last_peer=PeerNumber(number))
    for network in wide:
        yield Mapping(DEFAULT_TENANT, network, PeerNumber(number), key(9), (locator(),), 1, version)
    yield Peer(
        PeerNumber(number),
        f"p{number}",
        key(number),
        address_of(key(number)),
        DEFAULT_TENANT,
        PeerSpec(wide),
    )


NAMES = PEERS.map("p{}".format)
TENANTS = st.integers(0, 1)
TOKEN_NAMES = st.sampled_from(("t1", "t2"))
TENANT_COMMANDS: st.SearchStrategy[Command] = st.one_of(
    st.builds(
        lambda name, n, p, i: enrol(name, n, *p, tenant=i), NAMES, PEERS, SOME_PREFIXES, TENANTS
    ),
    st.builds(lambda n, p, i: register(n, n, *p, tenant=i), PEERS, SOME_PREFIXES, TENANTS),
    st.builds(lambda name, i: Revoke(name, ORIGIN, tenant=i), NAMES, TENANTS),
    st.builds(SetSuspended, NAMES, TENANTS, st.booleans(), st.just(ORIGIN)),
    st.builds(DeletePeer, NAMES, TENANTS, st.just(ORIGIN)),
    st.builds(
        lambda n, name, spec, i: SetPeer(n, name, key(n), spec, ORIGIN, move_to=i),
        PEERS,
        NAMES,
        SPECS,
        TENANTS,
    ),
    st.sampled_from((set_tenant(1), SetTenant(None, ORIGIN, name="acme"))),
    st.builds(SuspendTenant, TENANTS, st.booleans(), st.just(ORIGIN)),
    st.builds(DeleteTenant, st.just(1), st.just(ORIGIN), st.booleans(), st.integers(1, 9)),
    st.builds(
        lambda name, i: CreateToken(Token(name, bytes(32), Role.READ, i), ORIGIN),
        TOKEN_NAMES,
        st.none() | TENANTS,
    ),
    st.builds(RevokeToken, TOKEN_NAMES, st.just(ORIGIN)),
)
COMMANDS: st.SearchStrategy[Command] = st.one_of(
    TENANT_COMMANDS,
    st.just(bootstrap()),
    st.builds(lambda n, p: enrol(f"p{n}", n, *p), PEERS, SOME_PREFIXES),
    st.builds(
        lambda n, count: Revoke(f"p{n}", ORIGIN, count and revision(count, n)),
        PEERS,
        st.none() | st.integers(1, 3),
    ),
    st.builds(lambda n, spec: SetPeer(n, f"p{n}", key(n), spec, ORIGIN), PEERS, SPECS),
    st.builds(
        SetPeer,
        number=PEERS,
        name=PEERS.map("p{}".format),
        control_key=PEERS.map(key),
        spec=SPECS,
        origin=st.just(ORIGIN),
        if_match=st.none() | st.builds(revision, st.integers(1, 3), PEERS),
    ),
    st.builds(
        lambda ns, p: Enrol(tuple(new(f"p{n}", n, *p) for n in ns), ORIGIN),
        st.lists(PEERS, max_size=3),
        SOME_PREFIXES,
    ),
    st.builds(
        lambda n, p, *values: SetTenant(n, ORIGIN, tuple(map(prefix, p)), *values),
        st.integers(0, 1),
        SOME_PREFIXES,
        st.integers(0, 2),
        st.none() | st.booleans(),
        st.none() | st.just(etag(Tenant(DEFAULT_TENANT))),
    ),
    st.builds(lambda: RestoreBegin(b"d" * 32, prefix("fd77:676d:6170::/64"), ORIGIN)),
    st.builds(
        lambda number, n, p, version: RestoreRows(
            b"d" * 32, number, b"".join(pack(some_rows(n, p, version), 1 << 16))
        ),
        st.integers(1, 3),
        PEERS,
        SOME_PREFIXES,
        st.integers(1, 4095),
    ),
    st.builds(lambda n: RestoreEnd(b"d" * 32, n, "", ORIGIN), st.integers(0, 2)),
    st.builds(
        lambda n, nonce, p, t, a: register(n, nonce, *p, ttl=t, at=a),
        PEERS,
        st.integers(0, 5),
        SOME_PREFIXES,
        TTLS,
        ADDRESSES,
    ),
    st.builds(lambda peers: Renew(tuple(peers)), st.lists(PEERS)),
    st.builds(
        lambda c: Expire(c, (PeerNumber(1), PeerNumber(2), PeerNumber(3), PeerNumber(4))),
        st.floats(0, 1000),
    ),
    st.builds(Expire, st.floats(0, 1000)),
    st.builds(lambda n: invite_server(f"ms{n}"), PEERS),
    st.builds(lambda n: join_server(server(n)), PEERS),
    st.builds(lambda n: RetireServer(f"ms{n}", ORIGIN), PEERS),
    st.builds(lambda n: RemoveServer(f"ms{n}", ORIGIN), PEERS),
)
HISTORIES = st.lists(
    COMMANDS.map(encode) | st.binary(max_size=20).map(b"\x01".__add__), max_size=30
)


def snapshot(machine: Machine) -> list[bytes]:
    return list(machine.snapshot())


@settings(max_examples=80, deadline=None)
@given(HISTORIES, st.integers(0, 30))
def test_equal_commands_give_equal_states_even_with_a_snapshot_reload_at_any_point(
    history: list[bytes], cut: int
) -> None:
    whole = Machine()
    other = Machine()
    for index, command in enumerate(history, 1):
        result = commit(whole, index, command)
        assert commit(other, index, command) == result
        if index == cut:
            restored = Machine()
            load_snapshot(restored, snapshot(other))
            other = restored
    assert other.copies() == whole.copies()
    assert snapshot(other) == snapshot(whole)
    assert other.index == whole.index


@settings(max_examples=60, deadline=None)
@given(HISTORIES)
def test_a_state_built_from_the_change_stream_equals_the_original_tables(
    history: list[bytes],
) -> None:
    driver = Driver(founded=False)
    copy = State()
    for command in history:
        driver.apply_bytes(command)
        for row in driver.changed():
            copy.put(row)
    assert copy.tables == driver.machine.state.tables


def indexes(state: State) -> list[object]:
    """Return the indexes of a state, without their empty entries."""
    flat = [state.keys, state.addresses, state.data_keys, state.barred, state.peer_mappings]
    names = {tenant: names for tenant, names in state.names.items() if names}
    prefixes = [state.enrolled_prefixes(TenantId(tenant)) for tenant in range(3)]
    numbers: list[object] = [
        state.audit_numbers,
        state.revocation_numbers,
        list(state.peer_numbers()),
    ]
    numbers += [state.audit_authors, state.audit_accounts]
    return [*flat, names, *prefixes, *numbers, +state.peer_counts, +state.mapping_counts]


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(st.lists(TENANT_COMMANDS, min_size=20, max_size=40), st.integers(0, 99))
def test_the_order_of_rows_affects_neither_indexes_nor_decisions(
    history: list[Command], seed: int
) -> None:
    """Before each command, a second server gets the rows of the first in a random order."""
    driver = Driver()
    driver.done(set_tenant(1))
    for number in (1, 2, 3):
        driver.done(enrol(f"p{number}", number, PREFIXES[number], tenant=number % 2))
        driver.done(register(number, 0, PREFIXES[number], tenant=TenantId(number % 2)))
    state = driver.machine.state
    rng = Random(seed)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(peers, "MAX_REVOCATIONS", 2)
        patch.setattr(audit, "MAX_ROWS", 6)
        for command in history:
            rows = [row for table in driver.machine.copies() for row in table]
            other = Machine()
            for row in rng.sample(rows, len(rows)):
                other.state.put(row)
            assert indexes(other.state) == indexes(state)
            assert driver.apply(command) == commit(other, 1, driver.log[-1])
            assert digest(other.copies()) == digest(driver.machine.copies())
            for peer in state.peers.values():
                assert state.tenant(peer.tenant)
                assert peer.revoked or peer.control_key not in state.barred
            for mapping in state.mappings.values():
                assert state.peers[mapping.peer].is_active
                assert state.owner(mapping.key)[1] == mapping.peer
    rows = [row for table in driver.machine.copies() for row in table]
    for row in rng.sample(rows, len(rows)):
        state.put(tombstone(row))
    assert indexes(state) == indexes(State())


@given(COMMANDS)
def test_commands_round_trip_through_encoding_and_decoding(command: Command) -> None:
    assert decode(encode(command)) == command


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(COMMANDS.map(encode), st.data())
def test_a_corrupted_command_that_is_refused_leaves_the_state_unchanged(
    data: bytes, draw: st.DataObject
) -> None:
    position = draw.draw(st.integers(0, len(data) - 1))
    value = draw.draw(st.integers(0, 255))
    driver = Driver()
    before = driver.machine.copies()
    damaged = data[:position] + bytes([value]) + data[position + 1 :]
    if isinstance(driver.apply_bytes(damaged), Refused):
        assert driver.machine.copies() == before


def raw(number: int, *fields: object) -> bytes:
    """Encode a value that claims to be a command of version 1."""
    return b"\x01" + msgspec.msgpack.encode([number, *fields])


A4 = b"\x0a\0\0\1"
HOST = b"\x20" + A4


@pytest.mark.parametrize(
    ("data", "what"),
    [
        (b"", "truncated"),
        (b"\x01\x93\x05", "at least length"),
        (b"\x01" + msgspec.msgpack.encode({"a": 1}), "Expected `array`"),
        (raw(127), "Invalid value 127"),
        (raw(7), "at least length"),
        (raw(7, float("nan")), "Expected `float` >= 0"),
        (raw(7, -1.0), ">= 0"),
        (raw(7, 10.0) + b"\x00", "trailing"),
        (raw(6, ["x"]), "Expected `int`"),
        (raw(6, [1] * 3000), "length <= 2048"),
        (raw(5, A4, 1, 0, b"", [[HOST, [[b"\0", 1, 1, 1]], 1]]), "not an address"),
        (raw(5, A4, 1, 0, b"short", []), "not a key"),
        (raw(5, A4, 2**63, 1 << 32, b"", []), "Expected `int`"),
        (raw(5, A4, 1, 0, b"", [[b"\x21" + b"\0" * 4, [], 1]]), "not a prefix"),
        (raw(9, "../etc", ["ms1", "root", "now"]), "matching regex"),
    ],
)
def test_decoding_a_malformed_command_raises_an_error_that_names_the_defect(
    data: bytes, what: str
) -> None:
    with pytest.raises(CommandError, match=what):
        decode(data)


def test_encoding_an_oversized_command_raises_an_error() -> None:
    with pytest.raises(CommandError, match="the limit is 34816"):
        encode(Enrol(tuple(new(f"{n:063d}", 1, "fd66::/64") for n in range(400)), ORIGIN))


def test_the_largest_register_fits_a_command() -> None:
    rows = (replace(locator("2001:db8::1"), private_address=b"\x0a" * 16),) * 8
    command = replace(register(1, 2**64 - 1), tenant=2**32 - 1)
    addresses = [f"2001:db8::{n:x}/128" for n in range(1, 65)]
    offers = tuple(commands.Offer(prefix(each), rows, 2**31) for each in addresses)
    assert len(encode(replace(command, offers=offers))) <= MAX_COMMAND_BYTES


@pytest.mark.slow
def test_a_snapshot_has_bounded_chunks_and_excludes_later_changes() -> None:
    driver = Driver()
    for number in range(2000):
        address = struct.pack(">I", 0x0A000000 + number)
        client = commands.NewPeer(f"p{number}", DEFAULT_TENANT, PeerSpec(), control_address=address)
        driver.done(Enrol((client,), ORIGIN))
    chunks = driver.machine.snapshot()
    before = driver.machine.copies()
    driver.done(Expire(5.0))
    drawn = list(chunks)
    assert len(drawn) >= 5
    assert max(map(len, drawn)) <= CHUNK_BYTES + 5
    restored = Machine()
    load_snapshot(restored, drawn)
    assert restored.copies() == before


HEAD = msgspec.msgpack.encode((2, 0))


@pytest.mark.parametrize(
    "chunks",
    [
        [],
        [b"\xc1"],
        [msgspec.msgpack.encode((99, 0))],
        [HEAD, b"\x93\x00"],
        [HEAD, msgspec.msgpack.encode([[77, "x", 1]])],
        [HEAD, msgspec.msgpack.encode([[2, "x", [1, 2]]])],
        [HEAD, msgspec.msgpack.encode([[0, "x"]])],
    ],
)
def test_a_bad_snapshot_is_refused_and_changes_nothing(chunks: list[bytes]) -> None:
    driver = Driver()
    before = driver.machine.copies()
    with pytest.raises(SnapshotError):
        load_snapshot(driver.machine, chunks)
    assert driver.machine.copies() == before


def test_a_row_larger_than_the_chunk_size_gets_a_chunk_of_its_own() -> None:
    rows = [VersionFloor(DEFAULT_TENANT, prefix(f"10.{n}.0.0/16"), 1) for n in range(3)]
    chunks = list(pack(rows, 10))
    assert len(chunks) == 3
    assert [row for chunk in chunks for row in unpack(chunk)] == rows


@given(st.integers(1, 4095), st.integers(1, 4095))
def test_map_version_order_is_total_and_wraps_around(version: int, other: int) -> None:
    assert is_newer(version, other) + is_newer(other, version) == (version != other)
    assert is_newer(next_version(version), version)
    assert 1 <= next_version(version) <= 4095
    assert is_newer(version, 0)
    assert not is_newer(0, version)


@dataclass
class ModelPeer:
    number: int
    prefixes: frozenset[str]
    nonce: int | None = None
    content: Any = None
    revoked: bool = False
    suspended: bool = False


def inside(narrow: str, wide: str) -> bool:
    first = ipaddress.ip_network(narrow)
    second = ipaddress.ip_network(wide)
    return first.version == second.version and first.subnet_of(second)


class Registry(RuleBasedStateMachine):
    """Enrolment, registration and the life cycle compared with a model of their rules."""

    def __init__(self) -> None:
        super().__init__()
        self.driver = Driver()
        self.peers: dict[str, ModelPeer] = {}
        self.mappings: dict[str, tuple[str, str]] = {}  # prefix -> peer, locator
        self.barred: set[int] = set()  # the numbers of revoked keys
        self.served: dict[str, int] = {}  # the last version ever served of a prefix

    def owner(self, each: str) -> str | None:
        found = [
            (ipaddress.ip_network(wide).prefixlen, name)
            for name, peer in self.peers.items()
            for wide in peer.prefixes
            if not peer.revoked and inside(each, wide)
        ]
        return max(found)[1] if found else None

    def forget_lost(self) -> None:
        self.mappings = {p: m for p, m in self.mappings.items() if self.owner(p) == m[0]}

    @rule(number=PEERS, prefixes=SOME_PREFIXES)
    def enrol(self, number: int, prefixes: list[str]) -> None:
        name = f"p{number}"
        result = self.driver.apply(enrol(name, number, *prefixes))
        taken = {p for peer in self.peers.values() if not peer.revoked for p in peer.prefixes}
        known = self.peers.get(name)
        if known is not None and not known.revoked:
            assert isinstance(result, Done) == (known.prefixes == frozenset(prefixes))
        elif number in self.barred or taken & set(prefixes):
            assert isinstance(result, Refused)
        else:
            assert isinstance(result, Done)
            self.peers[name] = ModelPeer(number, frozenset(prefixes))
            self.forget_lost()

    @rule(number=PEERS, prefixes=SOME_PREFIXES)
    def change(self, number: int, prefixes: list[str]) -> None:
        peer = self.peers.get(f"p{number}")
        own = tuple(map(prefix, prefixes))
        result = self.driver.apply(set_peer(self.driver.machine, f"p{number}", prefixes=own))
        others = (
            candidate
            for candidate in self.peers.values()
            if candidate is not peer and not candidate.revoked
        )
        taken = {p for peer in others for p in peer.prefixes}
        is_free = peer is not None and not peer.revoked and not taken & set(prefixes)
        assert isinstance(result, Done) == is_free
        if peer is not None and is_free:
            peer.prefixes = frozenset(prefixes)
            self.forget_lost()

    @rule(number=PEERS)
    def revoke(self, number: int) -> None:
        result = self.driver.apply(Revoke(f"p{number}", ORIGIN))
        peer = self.peers.get(f"p{number}")
        assert isinstance(result, Done) == (peer is not None)
        if peer is not None:
            peer.revoked = True
            self.barred.add(number)
            self.cut_off(f"p{number}")

    @rule(name=NAMES, suspended=st.booleans())
    def suspend_or_resume(self, name: str, suspended: bool) -> None:
        result = self.driver.apply(SetSuspended(name, DEFAULT_TENANT, suspended, ORIGIN))
        peer = self.peers.get(name)
        assert isinstance(result, Done) == (peer is not None and not peer.revoked)
        if peer is not None:
            peer.suspended = suspended
        if suspended:
            self.cut_off(name)

    @rule(name=NAMES)
    def delete(self, name: str) -> None:
        result = self.driver.apply(DeletePeer(name, DEFAULT_TENANT, ORIGIN))
        assert isinstance(result, Done) == (self.peers.pop(name, None) is not None)
        self.cut_off(name)

    def cut_off(self, name: str) -> None:
        self.mappings = {p: m for p, m in self.mappings.items() if m[0] != name}

    @rule(number=PEERS, nonce=st.integers(0, 6), prefixes=SOME_PREFIXES, at=ADDRESSES)
    def register(self, number: int, nonce: int, prefixes: list[str], at: str) -> None:
        name = f"p{number}"
        result = self.driver.apply(register(number, nonce, *prefixes, ttl=1, at=at))
        peer = self.peers.get(name)
        allowed = all(self.owner(p) == name for p in prefixes)
        if peer is None or peer.revoked or peer.suspended or not allowed:
            assert isinstance(result, Refused)
            return
        assert isinstance(result, Done)
        is_older = not result.count
        content = (frozenset(prefixes), at if prefixes else "")
        if peer.nonce is not None and (nonce, content) != (peer.nonce, peer.content):
            assert is_older == (nonce <= peer.nonce)
        if not is_older:
            peer.nonce = nonce
            peer.content = content
            self.mappings = {p: m for p, m in self.mappings.items() if m[0] != name}
            self.mappings |= dict.fromkeys(prefixes, (name, at))
        state = self.driver.machine.state
        assert state.registrations[state.names[DEFAULT_TENANT][name]].nonce == peer.nonce

    @precondition(lambda self: self.mappings)
    @rule(late=st.booleans())
    def expire(self, late: bool) -> None:
        clock = self.driver.machine.state.cluster.clock + (180.0 if late else 10.0)
        state = self.driver.machine.state
        last = list(state.registrations.values())
        self.driver.done(Expire(clock, tuple(state.peers)))
        left = {state.peers[row.peer].name for row in last if row.seen + 180.0 > clock}
        self.mappings = {p: m for p, m in self.mappings.items() if m[0] in left}

    @invariant()
    def tables_agree_with_the_model(self) -> None:
        actual = {}
        state = self.driver.machine.state
        for row in state.mappings.values():
            address = ipaddress.ip_address(row.locators[0].address)
            actual[text(row.prefix)] = (state.peers[row.peer].name, str(address))
        assert actual == self.mappings

    @invariant()
    def versions_never_go_back(self) -> None:
        for row in self.driver.machine.state.mappings.values():
            name = text(row.prefix)
            last = self.served.get(name, 0)
            assert row.version == last or is_newer(row.version, last)
            self.served[name] = row.version

    @invariant()
    def exactly_the_ids_of_inactive_peers_are_revoked(self) -> None:
        state = self.driver.machine.state
        revoked = {revocation.peer_id for revocation in state.revocations.values()}
        assert all(peer.is_active == (peer.id not in revoked) for peer in state.peers.values())

    @invariant()
    def indexes_follow_from_the_tables(self) -> None:
        state = self.driver.machine.state
        held = [mapping for number in state.peers for mapping in sorted_mappings(state, number)]
        assert sorted(mapping.key for mapping in held) == sorted(state.mappings)
        for number, peer in state.peers.items():
            assert (
                state.addresses[peer.control_address]
                == state.names[DEFAULT_TENANT][peer.name]
                == number
            )
        registered = state.registrations.items()
        assert state.data_keys == {last.data_key: (number,) for number, last in registered}


def _cases() -> Iterator[Any]:
    case = Registry.TestCase
    case.settings = settings(max_examples=40, stateful_step_count=25, deadline=None)
    yield case


(TestRegistry,) = _cases()
