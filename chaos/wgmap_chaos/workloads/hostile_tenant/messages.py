"""The most expensive form that we know of each message that a host can send to a server. No I/O.

The hosts acknowledge no notification, so the servers also keep and repeat each of those.
The benchmark ``hostile`` measures the same attacks.
"""

import itertools
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cache, lru_cache, partial
from typing import NamedTuple

from wgmap.addresses import IPNetwork, host_prefix, prefix_to_bytes, relay_address
from wgmap.identifiers import PeerId
from wgmap.lisp import codec
from wgmap.lisp.messages import (
    BEGINS,
    LISP_PORT,
    NOTIFIES,
    Eid,
    Encapsulated,
    Locator,
    MapRegister,
    MapRequest,
    Record,
    RequestRecord,
)
from wgmap.lisp.records import AfiList, write_node
from wgmap.lisp.sync_token import NOTHING_HELD, TRACED, UNKNOWN, SyncToken
from wgmap.protocol import (
    assignments,
    checks,
    devices,
    extension,
    holding,
    inspection,
    joining,
    nat_probe,
    parts,
    search,
)
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.protocol.trust import MAX_PROOF_BYTES
from wgmap_chaos.crowd import inner
from wgmap_chaos.crowd.identity import ServerEndpoint
from wgmap_chaos.workloads.attacks import (
    DATA_PORT,
    DNS_HEADER,
    LONGEST_DNS_NAME,
    MAX_LOCATORS,
    MAX_PREFIXES,
    MAX_QUESTIONS,
)
from wgmap_chaos.workloads.hostile_tenant import estate
from wgmap_chaos.workloads.lisp import NONCE, TTL_MINUTES, Probe, message_type
from wgmap_chaos.workloads.raw_client import RawIdentity

FULL_BYTES = 1200  # nearly all of a packet in a control tunnel
_SERIALS = itertools.count(1)


class Way(Enum):
    """The transport by which an attack's message reaches a server."""

    LISP = auto()  # through a router's control tunnel, to that port
    DNS = auto()  # likewise
    PACKET = auto()  # through that tunnel, as a whole IPv6 packet
    INVITATION = auto()  # through the tunnel of an invitation, to the LISP port
    UNDERLAY = auto()  # to the control port, outside any tunnel


class Ends(NamedTuple):
    """The inputs for an attack message: the sending host, the server and the cluster's key."""

    host: RawIdentity
    server: ServerEndpoint
    cluster_key: ClusterKey
    blocks: Sequence[IPNetwork] = estate.BLOCKS[: estate.ROUTERS]  # of the peers to look up
    prefixes: int = MAX_PREFIXES  # in a registration
    dense_bytes: int = FULL_BYTES  # the size of a message of empty addresses


@dataclass(frozen=True, slots=True)
class MessageAttack:
    """A message that each host builds and sends several times at once."""

    name: str
    build: Callable[[Ends], bytes]
    answer: int | bytes | None = None  # see ``kind_of``; None if the sender may see none
    way: Way = Way.LISP
    copies: int = 8
    is_for_all: bool = False  # To fill a store does harm only if it is full at every server.


def kind_of(data: bytes) -> int | bytes:
    """Return the type of a message in a control tunnel, or the header of an extension message."""
    is_extension = message_type(data) == message_type(extension.header(0))
    return data[: extension.HEADER_BYTES] if is_extension else message_type(data)


def plain_lookup(host: RawIdentity) -> bytes:
    """Return a cheap Map-Request, whose answer shows that the host's packets reach the server."""
    record = RequestRecord(Eid(host_prefix(estate.OVERLAY[-1]), host.tenant))
    return codec.encode(MapRequest(next(_SERIALS), (host.control,), (record,)))


def _request(ends: Ends, questions: int, *, is_refresh: bool = False) -> MapRequest:
    """Build a costly Map-Request, which makes the server notify the hostile tenant's routers.

    Its sync token also claims that the sender has missed every revocation.
    """
    host = ends.host
    others = [block for block in ends.blocks if host.eid not in block]
    prefixes = (host_prefix(others[number % len(others)][number]) for number in range(questions))
    records = tuple(RequestRecord(Eid(each, host.tenant), subscribe=True) for each in prefixes)
    nonce = NOTIFIES | BEGINS | next(_SERIALS) << 16
    token = SyncToken(bytes(16), 0, TRACED).xtr()
    return MapRequest(nonce, (host.control,), records, smr_invoked=is_refresh, xtr=token)


def _lookup(ends: Ends, questions: int = 1, *, is_refresh: bool = False) -> bytes:
    return codec.encode(_request(ends, questions, is_refresh=is_refresh))


def _encapsulated(ends: Ends) -> bytes:
    control = ends.host.control
    request = _request(ends, 1)
    return codec.encode(Encapsulated(control, LISP_PORT, control, LISP_PORT, request))


def _registration(ends: Ends) -> bytes:
    """Build a Map-Register of maximum cost, which changes every endpoint of every prefix.

    It carries the largest possible signed proof of its data key.
    """
    nonce = next(_SERIALS)
    data = _encode_registration(ends.host, ends.prefixes, weight=os.urandom(1)[0] % 4)
    return data[: NONCE.start] + nonce.to_bytes(8) + data[NONCE.stop :]


@lru_cache(64)  # Otherwise the attacker would work as hard as its victim.
def _encode_registration(host: RawIdentity, prefixes: int, weight: int) -> bytes:
    ports = range(DATA_PORT, DATA_PORT + MAX_LOCATORS)
    key = host.control.packed * 2
    locators = tuple(Locator(host.underlay, port, key, weight=weight) for port in ports)
    eids = (Eid(prefix, host.tenant) for prefix in estate.prefixes_of(host)[:prefixes])
    first, *others = (Record(eid, locators, TTL_MINUTES) for eid in eids)
    return codec.encode(MapRegister(0, (replace(first, proof=bytes(MAX_PROOF_BYTES)), *others)))


def _dense(kind: int, head_bytes: int) -> Callable[[Ends], bytes]:
    """Return a builder of a LISP message full of empty addresses, which are slowest to parse."""
    head = bytes((kind << 4, 0, 0, 1)).ljust(head_bytes, b"\0")
    return lambda ends: head + _empty_addresses(ends.dense_bytes - head_bytes)


@cache
def _empty_addresses(size: int) -> bytes:
    return write_node(AfiList((None,) * (size // 2)))


def _report(ends: Ends) -> bytes:
    """Build an agent's status report that differs from the last, so that it costs a log entry."""
    serial = next(_SERIALS)
    routes = tuple(map(prefix_to_bytes, estate.BLOCKS[-assignments.MAX_ROUTES :]))
    refusal = ends.host.name.ljust(assignments.MAX_REFUSAL, "x")
    return assignments.encode(assignments.Report(serial, str(serial), routes, refusal=refusal))


def _claim(_: Ends) -> bytes:
    return holding.encode(holding.Heartbeat(is_ready=True, claim=holding.Claim.NEW_ADDRESS))


def _device_query(_: Ends) -> bytes:
    return devices.encode(devices.DeviceQuery(bytes(estate.DEVICE_KEY)))


def _pair_query(ends: Ends) -> bytes:
    return devices.encode(devices.PairQuery(estate.DEVICE_ADDRESS.packed, ends.host.eid.packed))


def _change_query(_: Ends) -> bytes:
    return devices.encode(devices.ChangeQuery(next(_SERIALS), subscribes=True))


def _hint(ends: Ends) -> bytes:
    endpoint = ends.host.underlay.packed, DATA_PORT
    initiation = bytes(devices.INITIATION_BYTES)
    return devices.encode(devices.Hint(bytes(estate.DEVICE_KEY), *endpoint, initiation))


def _site_query(_: Ends) -> bytes:
    return devices.encode(devices.SiteQuery())


def _unasked_answer(_: Ends) -> bytes:
    keys = (bytes(32),) * inspection.MAX_RELAYED
    return inspection.encode(inspection.HostAnswer(next(_SERIALS), len(keys), len(keys), keys))


def _check(_: Ends) -> bytes:
    """Build a full page of a check that never ends, with IDs that no peer has."""
    peers = tuple(PeerId(int.from_bytes(os.urandom(8))) for _ in range(checks.PAGE_PEERS))
    token = SyncToken(UNKNOWN, NOTHING_HELD).encode()
    return checks.encode(checks.Check(next(_SERIALS), token, peers, is_last_page=False))


def _join(_: Ends) -> bytes:
    return joining.encode(joining.Request(os.urandom(32), "x" * joining.MAX_HOST))


def _dns_query(_: Ends) -> bytes:
    return DNS_HEADER + LONGEST_DNS_NAME + b"\0\xff\0\1"  # any type, in the class IN


def _probe(ends: Ends) -> bytes:
    return Probe(ends.host.control).encode(ends.server.key)


def _search(ends: Ends) -> bytes:
    return search.Query(ends.cluster_key, os.urandom(search.NONCE_BYTES)).encode()


def _relayed(ends: Ends) -> bytes:
    own = relay_address(ends.server.key, ends.host.control, ends.host.tenant)
    return inner.datagram(own, own, (DATA_PORT, DATA_PORT), bytes(FULL_BYTES))


def _fragment(ends: Ends) -> bytes:
    data = bytes(FULL_BYTES)
    return inner.second_fragment(ends.host.control, ends.server.control, next(_SERIALS), data)


def _first_part(_: Ends) -> bytes:
    """Build the first part of a multi-part message whose other parts are never sent."""
    return parts.split(next(_SERIALS).to_bytes(parts.PACKET_BYTES + 1), parts.PACKET_BYTES)[0]


_REPLY = codec.TYPE_MAP_REPLY
ATTACKS = (
    MessageAttack("largest registration", _registration, codec.TYPE_MAP_NOTIFY, copies=1),
    MessageAttack("contact with a router", _lookup, _REPLY, copies=2),
    MessageAttack("report", _report, assignments.MESSAGE),
    MessageAttack("claim of a group", _claim, holding.MESSAGE),
    MessageAttack("check", _check, checks.MESSAGE, copies=2),
    MessageAttack("refresh", partial(_lookup, is_refresh=True), _REPLY, copies=2),
    MessageAttack("device query", _device_query, devices.MESSAGE),
    MessageAttack("encapsulated lookup", _encapsulated, _REPLY, copies=2),
    MessageAttack("pair query", _pair_query, devices.MESSAGE),
    MessageAttack("most questions", partial(_lookup, questions=MAX_QUESTIONS), _REPLY, copies=1),
    MessageAttack("change query", _change_query, devices.MESSAGE),
    MessageAttack("hint", _hint),
    MessageAttack("site query", _site_query),
    MessageAttack("unasked answer", _unasked_answer),
    MessageAttack("dense request", _dense(codec.TYPE_MAP_REQUEST, 12), copies=2),
    MessageAttack("dense reply", _dense(codec.TYPE_MAP_REPLY, 22)),
    MessageAttack("dense registration", _dense(codec.TYPE_MAP_REGISTER, 26), copies=2),
    MessageAttack("dense notification", _dense(codec.TYPE_MAP_NOTIFY, 26)),
    MessageAttack("dense acknowledgement", _dense(codec.TYPE_MAP_NOTIFY_ACK, 26)),
    MessageAttack("join", _join, joining.MESSAGE, Way.INVITATION, copies=1),
    MessageAttack("longest name", _dns_query, way=Way.DNS),
    MessageAttack("NAT probe", _probe, nat_probe.ANSWER, Way.UNDERLAY),
    MessageAttack("search", _search, search.ANSWER, Way.UNDERLAY),
    MessageAttack("relayed packet", _relayed, way=Way.PACKET),
    MessageAttack("stray part", _first_part, copies=parts.MAX_HELD_PER_SENDER + 1, is_for_all=True),
    # The kernel would keep 1,700 of these for a minute, and then no other.
    MessageAttack("stray fragment", _fragment, way=Way.PACKET, copies=128, is_for_all=True),
)
