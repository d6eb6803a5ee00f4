"""Builders for a small network's rows, and a responder service that serves them."""

import ipaddress
import random

from wgmap.addresses import prefix_from_bytes, prefix_to_bytes
from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, PeerId, PeerNumber, TenantId
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import (
    BEGINS,
    NOTIFIES,
    Eid,
    LocatorForm,
    MapNotify,
    MapNotifyAck,
    MapReply,
    MapRequest,
    Record,
    RequestRecord,
)
from wgmap.lisp.messages import Locator as Endpoint
from wgmap.lisp.sync_token import UNKNOWN, SyncToken
from wgmap.protocol import checks, holding
from wgmap_cluster.responder.actions import Action, Requeue, Send
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.service import Service
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import (
    Cluster,
    Locator,
    Mapping,
    Peer,
    Revocation,
    Row,
    Server,
    ServerEndpoint,
    Tombstone,
    table_of,
)
from wgmap_cluster.stream.messages import BarrierDone, Frame, Lease, Source, ToReplica

CONTROL = ipaddress.IPv6Address("fd77:676d:6170::")
# With large batches, one call returns all notifications of a small network.
SETTINGS = Settings(CONTROL + 0xFFFF, notification_batch=256)
NONCE = NOTIFIES | BEGINS | 77  # of a first contact


def packed(text: str) -> bytes:
    return ipaddress.ip_address(text).packed


def prefix(text: str) -> PackedPrefix:
    return prefix_to_bytes(ipaddress.ip_network(text))


def key(name: str) -> bytes:
    return name.encode().ljust(32, b".")


def number(name: str) -> PeerNumber:
    """Return the number in a peer's name: 7 for ``a7``."""
    return PeerNumber(int(name[1:]))


def control(name: str) -> str:
    """Return a peer's control address: ...::7 for ``a7``."""
    return str(CONTROL + number(name))


def own_prefixes(name: str) -> tuple[str, ...]:
    """Return the prefixes that a peer is enrolled with by default."""
    return (f"10.66.{number(name)}.0/24", f"fd66::{number(name)}/128") if number(name) < 256 else ()


def enrolled(
    name: str,
    *prefixes: str,
    tenant: TenantId = DEFAULT_TENANT,
    revoked: bool = False,
    plain: bool = False,
) -> Peer:
    return Peer(
        number(name),
        name,
        b"" if plain else key("control " + name),
        packed(control(name)),
        tenant,
        PeerSpec(tuple(map(prefix, prefixes or own_prefixes(name)))),
        revoked=revoked,
        id=PeerId(number(name)),
    )


def mapped(
    name: str,
    where: str,
    *,
    tenant: TenantId = DEFAULT_TENANT,
    version: int = 1,
    ttl_minutes: int = 60,
    rloc: str | None = None,
    plain: bool = False,
) -> Mapping:
    at = Locator(packed(rloc or f"192.0.2.{number(name)}"), 51820, 1, 100)
    data_key = b"" if plain else key(name)
    return Mapping(tenant, prefix(where), number(name), data_key, (at,), ttl_minutes, version)


def unmapped(where: str, tenant: int = 0) -> Tombstone:
    return Tombstone(table_of(Mapping), (tenant, prefix(where)))


def revocation(count: int, name: str, *prefixes: str) -> Revocation:
    return Revocation(
        count,
        number(name),
        DEFAULT_TENANT,
        tuple(map(prefix, prefixes)),
        key(name),
        PeerId(number(name)),
    )


def server(name: str) -> Server:
    count = int(name[2:])
    return Server(
        name,
        key("mesh " + name),
        key("control " + name),
        (ServerEndpoint(f"192.0.2.{count}", 51822),),
        51821,
        packed(f"fd77::{count}"),
        (CONTROL + 0x1000 + count).packed,
    )


OVERLAY = prefix("10.66.0.0/16"), prefix("fd66::/64")
CLUSTER = Cluster(b"cluster-id-16-by", prefix(f"{CONTROL}/64"), OVERLAY)


def record(row: Mapping) -> Record:
    """Convert a mapping row to an authoritative LISP record."""
    key = row.data_key or None
    locators = tuple(
        Endpoint(
            ipaddress.ip_address(at.address),
            at.port,
            key=key,
            priority=at.priority,
            weight=at.weight,
            private_address=ipaddress.ip_address(inside)
            if (inside := at.private_address) and key
            else None,
            form=LocatorForm.WGMAP if key else LocatorForm.PLAIN,
        )
        for at in row.locators
    )
    eid = Eid(prefix_from_bytes(row.prefix), row.tenant)
    return Record(eid, locators, row.ttl_minutes, authoritative=True, version=row.version)


def give(service: Service, datagram: bytes, source: Source, now: float) -> list[Action]:
    """Pass a datagram to a responder service, and have it handled at once."""
    is_admitted = service.admit(datagram, source, now)
    return list(service.serve(datagram, source, now)) if is_admitted else []


def lose_subscriptions(service: Service) -> None:
    """Drop all subscriptions as a full table does: unlike a restart, that tells no agent."""
    subscriptions = service._notifier.subscriptions
    for subject in subscriptions.subjects():
        for agent in list(subscriptions.agents_of(subject)):
            subscriptions.discard(subject, agent)


class Network:
    """A responder service with rows and a lease, in virtual time."""

    def __init__(self, *rows: Row, settings: Settings = SETTINGS) -> None:
        self.now = 1000.0
        self.service = Service(settings, random.Random(1), None)
        self.service.on_replica_attached(self.now)
        self.copy(1, CLUSTER, *rows)
        self.lease(3600.0)

    @property
    def index(self) -> int:
        """The index of the tables that answers come from."""
        return self.service.consumer.tables.index

    def copy(self, index: int, *rows: Row) -> list[Action]:
        self.service.on_replica_message(Frame(index, rows, begins=True), self.now)
        return self.service.on_replica_message(Frame(index, ends=True), self.now)

    def lease(self, seconds: float) -> None:
        self.service.on_replica_message(Lease(self.now + seconds), self.now)

    def change(self, *changes: Row, index: int | None = None) -> list[Action]:
        index = self.index + 1 if index is None else index
        return self.service.on_replica_message(Frame(index, changes), self.now)

    def send(self, name: str, datagram: bytes) -> list[Action]:
        return give(self.service, datagram, (control(name), 4342), self.now)

    def barrier(self, number: int, *, ok: bool = True, later: float = 0.0) -> list[Action]:
        """Complete a read barrier, and serve the waiting requests ``later`` seconds afterwards."""
        actions = self.service.on_replica_message(BarrierDone(number, ok=ok), self.now)
        again = [action for action in actions if isinstance(action, Requeue)]
        rest: list[Action] = [action for action in actions if action not in again]
        self.now += later
        for data, source, until in again:
            rest += self.service.serve(data, source, self.now, until)
        return rest

    def ask(
        self, name: str, *eids: str, tenant: int = 0, refresh: bool = False, nonce: int = NONCE
    ) -> list[Action]:
        return self.send(name, request(*eids, tenant=tenant, refresh=refresh, nonce=nonce))

    def check(self, name: str, *peers: str, is_last_page: bool = True) -> list[Action]:
        """Send the check of an agent that knows all revocations, and holds these peers."""
        token = SyncToken(UNKNOWN, self.service.consumer.tables.newest_revocation)
        ids = tuple(PeerId(number(peer)) for peer in peers)
        return self.send(name, checks.encode(checks.Check(1, token.encode(), ids, is_last_page)))

    def tick(self, seconds: float) -> list[Action]:
        """Advance time, ticking the service whenever it is due."""
        end = self.now + seconds
        actions: list[Action] = []
        for _ in range(10_000):
            due = self.service.next_tick(self.now)
            if due > end:
                break
            self.now = max(self.now, due)
            actions += self.service.tick(self.now)
        self.now = end
        return actions

    def acknowledge(self, actions: list[Action]) -> list[Action]:
        """Acknowledge the notifications in ``actions`` that ask for it; return what follows."""
        following: list[Action] = []
        for address, notify in notifies(actions):
            if notify.want_ack:
                ack = encode(MapNotifyAck(notify.nonce, notify.records))
                following += give(self.service, ack, (address, 4342), self.now)
        return following


def request(*eids: str, tenant: int = 0, refresh: bool = False, nonce: int = NONCE) -> bytes:
    records = tuple(RequestRecord(Eid(ipaddress.ip_network(eid), TenantId(tenant))) for eid in eids)
    rloc = ipaddress.ip_address("fd77:676d:6170::1")
    return encode(MapRequest(nonce, (rloc,), records, smr_invoked=refresh))


def sent(actions: list[Action]) -> list[Send]:
    return [action for action in actions if isinstance(action, Send)]


def told(actions: list[Action]) -> list[ToReplica]:
    return [action for action in actions if not isinstance(action, Send | Requeue)]


def _plain_lisp(actions: list[Action]) -> list[Send]:
    extensions = holding.MESSAGE, checks.MESSAGE
    return [send for send in sent(actions) if not send.datagram.startswith(extensions)]


def replies(actions: list[Action]) -> list[MapReply]:
    messages = [decode(action.datagram) for action in _plain_lisp(actions)]
    return [message for message in messages if isinstance(message, MapReply)]


def notifies(actions: list[Action]) -> list[tuple[str, MapNotify]]:
    messages = [(send.destination[0], decode(send.datagram)) for send in _plain_lisp(actions)]
    return [(to, message) for to, message in messages if isinstance(message, MapNotify)]
