"""A model of the map servers: they share one log, and each answers and notifies by itself.

It is much faster than the real responder (see ``cluster``), and a test can make it send stale or
unusual messages.

Registrations take effect in the order of their nonces. A notification is repeated until it is
acknowledged. Its nonce tells its reason: it is either the nonce of a Map-Request with the NOTIFIES
bit, whose sender wants to reach the recipient, or the server's own nonce without that bit.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from ipaddress import IPv6Address

from support.sim.agents.host import DATA_PORT
from support.sim.agents.network import Network
from support.sim.agents.server import ServerHost
from wgmap.addresses import IPNetwork, relay_address
from wgmap.lisp import codec
from wgmap.lisp.messages import (
    BEGINS,
    NOTIFIES,
    Action,
    Locator,
    MapNotify,
    MapNotifyAck,
    MapRegister,
    MapReply,
    MapRequest,
    Record,
    XtrId,
)
from wgmap_agent.core.types import CONTROL_PREFIX

FIRST_REPEAT_S = 0.05
MAX_REPEAT_S = 3.0
MAX_TRIES = 8
STALE_REQUEST_S = 1.0  # After this time the sender of a Map-Request may have its tunnel.
COMMIT_S = 0.001  # in addition to a round trip between the servers
MAX_VERSION = 4095  # RFC 9302, section 4
RELAY_PRIORITY = 254


@dataclass(slots=True)
class Registered:
    """A committed mapping."""

    owner: IPv6Address  # the control address of its peer
    record: Record


@dataclass(slots=True)
class Log:
    """The committed state, which is the same for all servers. Peers are their control addresses."""

    enrolled: dict[IPv6Address, tuple[IPNetwork, ...]] = field(default_factory=dict)
    nonces: dict[IPv6Address, int] = field(default_factory=dict)  # of the last registration
    mappings: dict[IPNetwork, Registered] = field(default_factory=dict)
    versions: dict[IPNetwork, int] = field(default_factory=dict)
    server_list: tuple[Record, ...] = ()
    has_quorum: bool = True
    allows_early_packets: bool = True
    followers: list["MapServer"] = field(default_factory=list)

    def register(self, owner: IPv6Address, message: MapRegister) -> list[IPNetwork]:
        """Apply a registration, and return the prefixes whose mapping has changed."""
        allowed = self.enrolled.get(owner, ())
        if any(record.eid.prefix not in allowed for record in message.records):
            return []
        if message.nonce <= self.nonces.get(owner, 0):
            return []
        self.nonces[owner] = message.nonce
        changed = []
        for record in message.records:
            prefix = record.eid.prefix
            known = self.mappings.get(prefix)
            if known is None or known.record.locators != record.locators:
                self._increment_version(prefix)
                changed.append(prefix)
            stored = replace(
                record,
                version=self.versions[prefix],
                early=self.allows_early_packets,
                peer_id=int.from_bytes(owner.packed[8:]),
            )
            self.mappings[prefix] = Registered(owner, stored)
        return changed

    def withdraw(self, prefix: IPNetwork, *, revoke: bool = False) -> None:
        """Remove a mapping, or revoke its peer. Every server notifies its subscribers."""
        removed = self.mappings.pop(prefix)
        self._increment_version(prefix)
        withdrawal = replace(
            removed.record,
            ttl_minutes=0,
            locators=(),
            version=self.versions[prefix],
            action=Action.AUTHENTICATION_FAILURE if revoke else Action.NO_ACTION,
        )
        remaining = () if revoke else self.records_of(removed.owner)
        for server in self.followers:
            for agent in sorted(server.subscribers[prefix] - {removed.owner}):
                server.notify(agent, remaining or (withdrawal,))

    def records_of(self, owner: IPv6Address) -> tuple[Record, ...]:
        return tuple(mapping.record for mapping in self.mappings.values() if mapping.owner == owner)

    def longest_match(self, prefix: IPNetwork) -> Registered | None:
        matches = [known for known in self.mappings if prefix.network_address in known]
        if not matches:
            return None
        return self.mappings[max(matches, key=lambda match: match.prefixlen)]

    def _increment_version(self, prefix: IPNetwork) -> None:
        self.versions[prefix] = self.versions.get(prefix, 0) % MAX_VERSION + 1


class MapServer(ServerHost):
    """One map server.

    Attributes:
        subscribers: The agents that it notifies when the mapping of a prefix changes.
    """

    def __init__(self, network: Network, number: int, log: Log, ip_version: int = 4) -> None:
        super().__init__(network, number, ip_version)
        self.subscribers = defaultdict[IPNetwork, set[IPv6Address]](set)
        self._log = log
        self._refused = defaultdict[IPNetwork, set[IPv6Address]](set)  # got a negative reply
        self._unacknowledged: set[tuple[IPv6Address, int]] = set()  # agent, nonce without BEGINS
        self._register_xtrs: dict[IPv6Address, XtrId | None] = {}  # of each last Map-Register
        log.followers.append(self)

    def on_lisp(self, agent: IPv6Address, message: bytes) -> None:
        if agent not in self._log.enrolled:
            return
        decoded = codec.decode(message)
        if isinstance(decoded, MapRequest):
            self._on_request(agent, decoded)
        elif isinstance(decoded, MapRegister):
            self._on_register(agent, decoded)
        elif isinstance(decoded, MapNotifyAck):
            self._unacknowledged.discard((agent, decoded.nonce & ~BEGINS))

    def notify(
        self, agent: IPv6Address, records: tuple[Record, ...], nonce: int | None = None
    ) -> None:
        """Send a Map-Notify until it is acknowledged. Without a nonce it announces a change."""
        if nonce is None:
            nonce = self.world.rng.getrandbits(63)
        if records and not self.is_dead:
            self._unacknowledged.add((agent, nonce & ~BEGINS))
            self._send_notification(agent, MapNotify(nonce, self._as_served(records)), 0)

    def on_commit(self, owner: IPv6Address, prefixes: list[IPNetwork]) -> None:
        """Notify the agents that have looked up changed prefixes, with or without success."""
        agents = {agent for prefix in prefixes for agent in self.subscribers[prefix]}
        for unknown in list(self._refused):
            if any(unknown.network_address in prefix for prefix in prefixes):
                agents |= self._refused.pop(unknown)
        for agent in sorted(agents - {owner}):
            self.notify(agent, self._log.records_of(owner))

    def _on_request(self, agent: IPv6Address, request: MapRequest) -> None:
        eid = request.records[0].eid
        if eid.prefix == CONTROL_PREFIX:
            self._reply(agent, request, self._log.server_list)
            return
        mapping = self._log.longest_match(eid.prefix)
        if mapping is None:
            self._refused[eid.prefix].add(agent)
            negative = Record(eid, ttl_minutes=1, action=Action.SEND_MAP_REQUEST)
            self._reply(agent, request, (negative,))
            return
        records = self._log.records_of(mapping.owner)
        self._subscribe(agent, records)
        self._reply(agent, request, records)
        if mapping.owner != agent:
            sender_records = self._log.records_of(agent)
            self._subscribe(mapping.owner, sender_records)
            is_repeated = (mapping.owner, request.nonce & ~BEGINS) in self._unacknowledged
            if request.nonce & NOTIFIES and not is_repeated:
                self.notify(mapping.owner, sender_records, request.nonce)

    def _subscribe(self, agent: IPv6Address, records: Iterable[Record]) -> None:
        for record in records:
            self.subscribers[record.eid.prefix].add(agent)

    def _reply(self, agent: IPv6Address, request: MapRequest, records: Iterable[Record]) -> None:
        reply = MapReply(request.nonce, self._as_served(records))
        self.send_lisp(agent, "reply", codec.encode(reply))

    def _as_served(self, records: Iterable[Record]) -> tuple[Record, ...]:
        return tuple(
            replace(record, locators=self._with_relay(record), authoritative=self._log.has_quorum)
            for record in records
        )

    def _with_relay(self, record: Record) -> tuple[Locator, ...]:
        """Return a record's locators, and this server's relay as the last resort."""
        mapping = self._log.mappings.get(record.eid.prefix)
        if not (mapping and record.locators and self.is_relay):
            return record.locators
        address = relay_address(self.info.control_key, mapping.owner)
        key = record.locators[0].key
        # A locator with the owner's control address gives the relay its weight.
        direct = [locator for locator in record.locators if locator.address != mapping.owner]
        weight = sum(locator.weight for locator in record.locators if locator not in direct)
        relay = Locator(address, DATA_PORT, key, priority=RELAY_PRIORITY, weight=weight)
        return (*direct, relay)

    def _on_register(self, agent: IPv6Address, register: MapRegister) -> None:
        self._register_xtrs[agent] = register.xtr
        if register.nonce <= self._log.nonces.get(agent, 0):
            self._acknowledge_registration(agent)
        elif self._log.has_quorum:
            replication_s = 2 * self.network.delay_s if len(self._log.followers) > 1 else 0.0
            self.world.after(replication_s + COMMIT_S, self._commit, agent, register)

    def _commit(self, agent: IPv6Address, register: MapRegister) -> None:
        changed = self._log.register(agent, register)
        self._acknowledge_registration(agent)
        for server in self._log.followers:
            server.on_commit(agent, changed)

    def _acknowledge_registration(self, agent: IPv6Address) -> None:
        records = self._log.records_of(agent)
        if records and not self.is_dead:
            # The answer repeats the xTR-ID of the Map-Register (RFC 9301, section 5.7).
            notify = MapNotify(self._log.nonces[agent], records, xtr=self._register_xtrs[agent])
            self.send_lisp(agent, "notify", codec.encode(notify))

    def _send_notification(self, agent: IPv6Address, notify: MapNotify, tries: int) -> None:
        pending = agent, notify.nonce & ~BEGINS
        if self.is_dead or pending not in self._unacknowledged:
            return
        if tries == MAX_TRIES:
            self._unacknowledged.remove(pending)
            return
        wait_s = min(FIRST_REPEAT_S * 2**tries, MAX_REPEAT_S)
        if wait_s > STALE_REQUEST_S:
            notify = replace(notify, nonce=notify.nonce & ~BEGINS)
        self.send_lisp(agent, "push", codec.encode(notify))
        self.world.after(wait_s, self._send_notification, agent, notify, tries + 1)
