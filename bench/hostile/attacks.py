"""A network with one hostile peer, and the most expensive form of each message it can send."""

import ipaddress
import itertools
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from ipaddress import IPv4Address, IPv4Network

from wgmap.addresses import prefix_to_bytes
from wgmap.identifiers import DEFAULT_TENANT, NO_PEER, PeerId, PeerNumber, TenantId
from wgmap.lisp import messages
from wgmap.lisp.codec import encode
from wgmap.lisp.messages import NOTIFIES, Eid, MapRegister, MapRequest, Record, RequestRecord
from wgmap.lisp.records import AfiList, write_node
from wgmap.lisp.sync_token import NOTHING_HELD, TRACED, SyncToken
from wgmap.protocol import joining, nat_probe, parts
from wgmap.wg.keys import PublicKey
from wgmap_cluster.interfaces.firewall import HOST_RATE
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.prefixes import MAX_PREFIXES
from wgmap_cluster.state.rows import (
    MAX_LOCATORS,
    Cluster,
    Invitation,
    Locator,
    Mapping,
    Peer,
    Revocation,
    Row,
    Tenant,
)

HOSTILE = 1  # peer numbers
HONEST = 2
ROUTER = 3  # has the largest possible mapping
INVITED = 4  # not a peer, but the address of an invitation's tunnel
CUSTOMER = 5  # the only peer of CUSTOMER_TENANT
CUSTOMER_TENANT = TenantId(1)  # Of several responders, the second serves it.
ONLINE = range(10, 2010)  # hosts that acknowledge notifications
OFFLINE = range(2010, 4010)
REVOCATIONS = 20_000
SERVER_KEY = PublicKey(bytes(range(32)))
_MAX_BYTES = 65_000


def address(peer: int) -> str:
    """Return a peer's control address, which is also its endpoint."""
    return str(IPv4Address("127.1.0.0") + peer)


def host(peer: int, index: int = 0) -> IPv4Network:
    """Return one of a peer's overlay addresses."""
    return IPv4Network(IPv4Address("10.0.0.0") + 256 * peer + index)


def _key(peer: int) -> bytes:
    return peer.to_bytes(4) * 8


@cache
def rows(*, is_hostile_large: bool) -> tuple[Row, ...]:
    """Return the table rows of the benchmark's network, for loading into a responder."""
    return tuple(_rows(is_hostile_large=is_hostile_large))


def _rows(*, is_hostile_large: bool) -> Iterator[Row]:
    control = prefix_to_bytes(ipaddress.ip_network("fd77:676d:6170::/64"))
    yield Cluster(bytes(16), control, (prefix_to_bytes(IPv4Network("10.0.0.0/8")),))
    for peer in map(PeerNumber, (HOSTILE, HONEST, ROUTER, *ONLINE, *OFFLINE)):
        packed = IPv4Address(address(peer)).packed
        subnet = prefix_to_bytes(host(peer).supernet(new_prefix=24))
        yield Peer(
            peer,
            f"p{peer}",
            _key(peer)[::-1],
            packed,
            DEFAULT_TENANT,
            PeerSpec((subnet,)),
            id=PeerId(peer),
        )
        is_large = peer == ROUTER or (peer == HOSTILE and is_hostile_large)
        ports = range(1, MAX_LOCATORS + 1 if is_large else 2)
        locators = tuple(Locator(packed, port, 1, 100) for port in ports)
        for index in range(MAX_PREFIXES if is_large else 1):
            yield Mapping(
                DEFAULT_TENANT,
                prefix_to_bytes(host(peer, index)),
                peer,
                _key(peer),
                locators,
                60,
                1,
            )
    tunnel = IPv4Address(address(INVITED)).packed
    yield Invitation(
        "i1",
        "{host}",
        DEFAULT_TENANT,
        PeerSpec(),
        (_key(INVITED),),
        (tunnel,),
        3600.0,
        1000,
        replaces=NO_PEER,
    )
    for number in range(1, REVOCATIONS + 1):
        peer = PeerNumber(OFFLINE.stop + number)
        yield Revocation(
            number, peer, DEFAULT_TENANT, (prefix_to_bytes(host(peer)),), _key(peer), PeerId(peer)
        )


def customer_rows() -> tuple[Row, ...]:
    """Return the rows of a second tenant with one host."""
    peer = PeerNumber(CUSTOMER)
    packed = IPv4Address(address(peer)).packed
    prefix = prefix_to_bytes(host(peer))
    spec = PeerSpec((prefix,))
    locators = (Locator(packed, 1, 1, 100),)
    return (
        Tenant(CUSTOMER_TENANT, name="customer"),
        Peer(peer, f"p{peer}", _key(peer)[::-1], packed, CUSTOMER_TENANT, spec, id=PeerId(peer)),
        Mapping(CUSTOMER_TENANT, prefix, peer, _key(peer), locators, 60, 1),
    )


def customer_lookup() -> bytes:
    """Return the customer's Map-Request for its own address."""
    record = RequestRecord(Eid(host(CUSTOMER), CUSTOMER_TENANT))
    return encode(MapRequest(1, (IPv4Address(address(CUSTOMER)),), (record,)))


def lookup(*peers: int, nonce: int = 1, refresh: bool = False, token: bytes = b"") -> bytes:
    """Return a Map-Request for the first address of each peer."""
    records = tuple(RequestRecord(Eid(host(peer))) for peer in peers)
    xtr = SyncToken.decode(token).xtr() if token else None
    rloc = IPv4Address(address(HOSTILE))
    return encode(MapRequest(nonce, (rloc,), records, smr_invoked=refresh, xtr=xtr))


def _repeat(*datagrams: bytes) -> Callable[[], Iterator[bytes]]:
    return lambda: itertools.cycle(datagrams)


def _contacts() -> Iterator[bytes]:
    """Return lookups that notify offline hosts, and request a report of each attempt."""
    token = SyncToken(bytes(16), NOTHING_HELD, TRACED).encode()
    return itertools.cycle([lookup(peer, nonce=NOTIFIES | peer, token=token) for peer in OFFLINE])


def _many_records() -> Iterator[bytes]:
    return itertools.cycle([lookup(*ONLINE[start : start + 32]) for start in range(0, 1600, 32)])


def _encapsulated() -> Iterator[bytes]:
    rloc = IPv4Address(address(HOSTILE))
    inner = MapRequest(1, (rloc,), (RequestRecord(Eid(host(HONEST))),))
    return itertools.repeat(encode(messages.Encapsulated(rloc, 1, rloc, messages.LISP_PORT, inner)))


def _joins() -> Iterator[bytes]:
    name = "x" * joining.MAX_HOST
    return (joining.encode(joining.Request(_key(-n % 2**32), name)) for n in itertools.count(1))


def _old_tokens() -> Iterator[bytes]:
    numbers = random.Random(1).sample(range(REVOCATIONS), 1000)
    tokens = (SyncToken(bytes(16), number).encode() for number in numbers)
    return itertools.cycle([lookup(HONEST, token=token) for token in tokens])


def _dense(head: bytes, size: int) -> bytes:
    """Return a message whose first address is a list of empty ones: the slowest bytes to parse."""
    return head + write_node(AfiList((None,) * (size // 2)))


def _registers(prefixes: int, endpoints: int) -> Iterator[bytes]:
    """Yield Map-Registers, each of which changes every endpoint."""
    rloc = IPv4Address(address(HOSTILE))
    rng = random.Random(1)
    versions = []
    for first in range(100, 800, 100):
        ports = range(first, first + endpoints)
        locators = tuple(messages.Locator(rloc, port, _key(HOSTILE)) for port in ports)
        records = tuple(Record(Eid(host(HOSTILE, n)), locators, 60) for n in range(prefixes))
        versions.append(encode(MapRegister(0, records, want_notify=True)))
    for nonce in itertools.count(1):
        data = rng.choice(versions)  # in a cycle the limit might always admit the same one
        yield data[:4] + nonce.to_bytes(8) + data[12:]


def _first_parts() -> Iterator[bytes]:
    """Yield first parts of messages that never complete, so that each evicts another."""
    long_messages = (number.to_bytes(2) * parts.PACKET_BYTES for number in range(1000))
    return itertools.cycle(
        [parts.split(message, parts.PACKET_BYTES)[0] for message in long_messages]
    )


def _query(name: bytes) -> bytes:
    return b"\0\1\1\0\0\1" + bytes(6) + name + b"\0\0\1\0\1"


@dataclass(frozen=True, slots=True)
class Attack:
    """The datagrams of one attack and their rate, which always exceeds the peer's rate limit."""

    name: str
    datagrams: Callable[[], Iterator[bytes]]
    per_second: float
    port: str = "lisp"  # or "dns", "probe"
    sender: int = HOSTILE
    burst: int = 1  # datagrams that are sent without a pause
    is_large: bool = False  # the hostile peer has the largest mapping
    is_popular: bool = False  # all hosts that are online have looked it up


# The fixed parts of a Map-Request and of a record, each up to its first address.
_REQUEST = b"\x10\0\0\1" + bytes(8)
_RECORD = bytes(22)
_PROBE = nat_probe.probe(nat_probe.mac_key(SERVER_KEY), bytes(nat_probe.NONCE_BYTES))
FLOOD = Attack("a flood of 50,000 lookups a second", _repeat(lookup(HONEST)), 50_000, burst=50)
ATTACKS = (
    Attack("nothing", _repeat(), 1),
    Attack("lookups", _repeat(*map(lookup, ONLINE)), 4000),
    Attack("lookups, 100 at once", _repeat(*map(lookup, ONLINE)), 4000, burst=100),
    Attack("refreshes", _repeat(lookup(HONEST, refresh=True)), 4000),
    Attack("traced contacts with hosts that are off", _contacts, 2000),
    Attack("contacts by the largest mapping", _contacts, 2000, is_large=True),
    Attack("lookups of the largest mapping", _repeat(lookup(ROUTER)), 2000),
    Attack("lookups with 32 records", _many_records, 200),
    Attack("encapsulated lookups", _encapsulated, 2000),
    Attack("old sync tokens", _old_tokens, 1000),
    Attack("dense requests of 150 bytes", _repeat(_dense(_REQUEST, 130)), 2000),
    Attack("dense requests of 1.4 KB", _repeat(_dense(_REQUEST, 1400)), 300),
    Attack("dense requests of 64 KB", _repeat(_dense(_REQUEST, _MAX_BYTES)), 100),
    Attack("acknowledgements of 64 KB", _repeat(_dense(b"\x50\0\0\1" + _RECORD, _MAX_BYTES)), 100),
    Attack("replies of 64 KB", _repeat(_dense(b"\x20\0\0\1" + _RECORD[4:], _MAX_BYTES)), 100),
    Attack("changed registrations", lambda: _registers(1, 4), 200),
    Attack("changes with 2,000 subscribers", lambda: _registers(1, 4), 200, is_popular=True),
    Attack("largest registrations", lambda: _registers(MAX_PREFIXES, MAX_LOCATORS), 20),
    Attack(
        "dense registrations of 64 KB", _repeat(_dense(b"\x30\0\0\1" + _RECORD, _MAX_BYTES)), 20
    ),
    Attack("parts of messages that never end", _first_parts, 4000),
    Attack("DNS queries of 255 bytes", _repeat(_query(b"\1a" * 124 + b"\5wgmap")), 1000, "dns"),
    Attack("DNS queries of 64 KB", _repeat(_query(b"\1a" * 32_000)), 100, "dns"),
    Attack("requests to join", _joins, 100, sender=INVITED),
    Attack("NAT probes", _repeat(_PROBE), 4000, "probe"),
    Attack("as many lookups as the firewall passes", FLOOD.datagrams, HOST_RATE.per_s, burst=10),
    FLOOD,
)
