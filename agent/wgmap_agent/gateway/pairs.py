"""A gateway's ACL cache: the address pairs in use, and what the policy allows to each (ADR 26).

A *pair* is the addresses of a connection's client and server. When the device 10.9.0.7 first
connects to 10.0.0.5, the kernel's filter (``pair_tables``) lacks that pair, and hands the packet to
the agent. It is queued here until a map server has sent the pair's grants and the filter has them,
and is then reinjected. Later packets of the pair stay in the kernel. Nothing here does I/O.

All work is charged to a packet's *sender*: the device or peer that has its source address. The
senders' queries go out in round robin, and each sender has a limit on its packets and its pairs.
"""

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from itertools import chain, islice, zip_longest
from math import inf
from typing import NamedTuple, TypeAlias

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.limits.fair_queue import FairQueue
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap.protocol.devices import PairAnswer, PairQuery
from wgmap.protocol.grants import NOTHING
from wgmap_agent.core.grant_memory import GrantMemory
from wgmap_agent.core.prefixes import PrefixTable, is_within
from wgmap_agent.core.schedule import Timers
from wgmap_agent.gateway.client import ServerClient

MAX_PAIRS = 100_000  # Beyond that, the sender with the most pairs loses its oldest.
EVICTION_BATCH = 256  # To find that sender takes long, so it loses several.
MAX_ALLOWED_PAIRS = 16_384  # of one sender; then it loses its oldest
MAX_DENIED_PAIRS = 256
MAX_PACKETS = 128  # that wait, of one sender
MAX_ALL_PACKETS = 8_192  # While so many wait, a sender can have only RESERVED_PACKETS.
RESERVED_PACKETS = 4
# The kernel has half of these limits for each source address. A sender that exceeds them with many
# addresses is muted: the kernel hands over none of its packets for a while.
PACKET_RATE = Rate(per_s=200, burst=400)
MUTE_S = 5.0
MAX_MUTED = 256
QUERY_RATE = Rate(per_s=1_000, burst=100)  # for all senders; a third of what a server allows a peer
MAX_QUERIES = 1_024  # that are unanswered
PAUSE_S = 0.02  # when one of these limits is reached
OUTSIDE = b""  # the destination that stands for all addresses outside the overlay

Prefixes: TypeAlias = tuple[IPNetwork, ...]


class Pair(NamedTuple):
    """The packed addresses of a connection's client and server."""

    source: bytes
    destination: bytes  # or OUTSIDE


class Owner(NamedTuple):
    """The device or peer that has an address."""

    name: Hashable  # It stays the same whichever prefixes a peer registers.
    prefixes: Prefixes


NOBODY = Owner(None, ())


class Packet(NamedTuple):
    """A packet whose address pair is not in the ACL filter yet."""

    source: IPAddress
    destination: IPAddress
    is_reply: bool  # It is from the connection's server.
    is_from_device: bool
    data: bytes


class Output(NamedTuple):
    """The work for the ACL filter: changed pairs, muted sources, then packets to reinject."""

    changed: set[Pair]  # whose entries in ``Pairs.grants`` may differ from the kernel's
    muted: list[IPNetwork] | None  # the sources of all muted senders; None if they are the same
    packets: list[Packet]  # to send again


@dataclass(slots=True, eq=False)
class _Sender:
    """The quota usage of one device or peer. Its dictionaries of pairs serve as ordered sets."""

    name: Hashable
    allowed: dict[Pair, None] = field(default_factory=dict)  # the oldest first
    denied: dict[Pair, None] = field(default_factory=dict)
    packets: int = 0  # that wait

    def count_pairs(self) -> int:
        """Return the number of this sender's cached address pairs."""
        return len(self.allowed) + len(self.denied)


@dataclass(slots=True)
class _Entry:
    sender: _Sender  # of the first packet
    waiting: list[tuple[_Sender, Packet]] = field(default_factory=list)
    matches: int | None = None  # the kernel's count of its packets at the last ``expire``


class _Device(NamedTuple):
    prefixes: Prefixes
    exit_grants: str | None  # None: It was adopted, and no server has described it since.


class Pairs:
    """The address pairs whose grants are cached, and those that wait for a server's answer.

    Attributes:
        grants: The rights of each known pair (``wgmap.protocol.grants``). Do not change it.
        memory: That of those grants.
        max_grant_bytes: Its quota, which counts as MAX_PAIRS does. The owner may set it at first.
    """

    def __init__(
        self,
        client: ServerClient,
        timers: Timers,
        counters: Counter[str],
        overlay: Collection[IPNetwork],
        host_at: Callable[[IPAddress], Owner],
    ) -> None:
        """Create an empty cache of the ACL's address pairs.

        ``host_at`` returns the owner of an address that no device has, or NOBODY.
        """
        self.grants: dict[Pair, str] = {}
        self.memory = GrantMemory()
        self.max_grant_bytes = inf
        self._client = client
        self._timers = timers
        self._counters = counters
        self._overlay = overlay
        self._host_at = host_at
        self._entries: dict[Pair, _Entry] = {}  # known or not
        self._by_address = PrefixTable[set[Pair]]()
        self._devices: dict[bytes, _Device] = {}  # by key
        self._device_keys = PrefixTable[bytes]()
        self._senders: dict[Hashable, _Sender] = {}  # while they have pairs or packets
        self._packet_limit = RateLimiter(PACKET_RATE)
        self._unasked = FairQueue[tuple[_Sender, Pair]]()
        self._asked: set[Pair] = set()
        self._query_limit = RateLimiter(QUERY_RATE)
        self._waiting_packets = 0
        self._muted: dict[Hashable, Prefixes] = {}
        self._has_muted_changed = False
        self._changed: set[Pair] = set()
        self._released: list[Packet] = []

    def take_output(self) -> Output:
        """Return and clear the pending work for the ACL filter."""
        sources = chain.from_iterable(self._muted.values())
        muted = list(sources) if self._has_muted_changed else None
        output = Output(self._changed, muted, self._released)
        self._has_muted_changed = False
        self._changed = set()
        self._released = []
        return output

    def adopt(self, grants: Mapping[Pair, str]) -> None:
        """Adopt the address pairs that the previous run has left in the kernel."""
        for pair, text in grants.items():
            # The senders are not known yet, and one that stood for all would exceed its limit.
            self._add(pair, self._sender(pair.source))
            self._set_grants(pair, text)

    # Packets

    def on_packet(self, now: float, packet: Packet) -> None:
        """Queue a packet, and look up the grants of its address pair."""
        owner = self._owner_of(packet.source)
        # A device is charged for its servers on the Internet.
        if owner is NOBODY and packet.is_reply:
            owner = self._owner_of(packet.destination)
        if not self._admit(now, owner):
            self._counters["pair_packets_dropped"] += 1
            return
        pair = self._pair_of(packet)
        if pair in self.grants:  # The packet has overtaken the answer, or the element was deleted.
            self._changed.add(pair)
            self._released.append(packet)
            return
        sender = self._sender(owner.name)
        is_new = pair not in self._entries
        if is_new:
            self._add(pair, sender)
        self._entries[pair].waiting.append((sender, packet))
        sender.packets += 1
        self._waiting_packets += 1
        if pair.destination == OUTSIDE:
            self._judge_exit(pair)
        elif is_new:
            self._unasked.add((sender, pair))
            self._ask(now)

    def _pair_of(self, packet: Packet) -> Pair:
        client = packet.destination if packet.is_reply else packet.source
        server = packet.source if packet.is_reply else packet.destination
        return Pair(client.packed, server.packed if is_within(server, self._overlay) else OUTSIDE)

    def _owner_of(self, address: IPAddress) -> Owner:
        key = self._device_keys.longest_match(address)
        return self._host_at(address) if key is None else Owner(key, self._devices[key].prefixes)

    def _admit(self, now: float, owner: Owner) -> bool:
        """Count a packet against its sender's rate and queue limits; return whether it may wait."""
        if not self._packet_limit.allows(owner.name, now):
            self._mute(now, owner)
            return False
        limit = MAX_PACKETS if self._waiting_packets < MAX_ALL_PACKETS else RESERVED_PACKETS
        sender = self._senders.get(owner.name)
        return sender is None or sender.packets < limit

    def _mute(self, now: float, owner: Owner) -> None:
        if owner.name not in self._muted and len(self._muted) < MAX_MUTED:
            self._muted[owner.name] = owner.prefixes
            self._has_muted_changed = True
            self._timers.call_at(now + MUTE_S, self._unmute, owner.name)

    def _unmute(self, _now: float, name: Hashable) -> None:
        del self._muted[name]
        self._has_muted_changed = True

    # Queries

    def _ask(self, now: float) -> None:
        """Send the ACL lookups that the rate limits allow, in round robin over the senders."""
        while self._unasked:
            if len(self._asked) >= MAX_QUERIES or not self._query_limit.allows(None, now):
                if not self._timers.is_set(self._ask):
                    self._timers.call_at(now + PAUSE_S, self._ask)
                return
            _, pair = self._unasked.take()
            self._asked.add(pair)
            if not self._client.ask(now, PairQuery(*pair), self._on_answer):
                self._remove(pair)

    def _on_answer(self, _now: float, query: PairQuery, answer: PairAnswer | None) -> None:
        pair = Pair(query.source, query.destination)
        self._asked.discard(pair)
        if answer is None:
            self._remove(pair)
        else:
            self._set_grants(pair, answer.services)

    def on_changes(self, now: float, prefixes: Iterable[IPNetwork] | None) -> None:
        """Look up again the pairs with an address in the changed prefixes, or all pairs.

        An allowed pair keeps its rights until the answer. A denied one is just forgotten, so the
        pairs of a scan cost nothing; its next packet causes a new lookup.
        """
        affected = self.grants.keys() if prefixes is None else self._pairs_in(prefixes)
        by_sender: dict[_Sender, list[Pair]] = {}
        for pair in list(affected):
            if pair.destination == OUTSIDE or pair not in self.grants:
                continue  # The device's own answer has these rights, or a query is under way.
            if self.grants[pair] == NOTHING:
                self._remove(pair)
            else:
                by_sender.setdefault(self._entries[pair].sender, []).append(pair)
        round_robin = list(filter(None, chain.from_iterable(zip_longest(*by_sender.values()))))
        # A change of single peers goes to the front, where the last one comes first.
        is_urgent = prefixes is not None
        for pair in reversed(round_robin) if is_urgent else round_robin:
            self._client.refresh(now, PairQuery(*pair), self._on_answer, is_urgent=is_urgent)

    # Devices

    def adopt_device(self, key: bytes, prefixes: Prefixes) -> None:
        """Take over a device that the previous run has admitted, keeping its cached grants."""
        self._store_device(key, _Device(prefixes, None))

    def set_device(self, key: bytes, prefixes: Prefixes, exit_grants: str) -> None:
        """Add or change a device, and drop the cached grants of addresses that are new to it."""
        former = self._devices.get(key)
        self._forget(set(prefixes).symmetric_difference(former.prefixes if former else ()))
        self._drop_device(key)
        self._store_device(key, _Device(prefixes, exit_grants))
        for pair in self._pairs_in(prefixes):
            if pair.destination == OUTSIDE and pair in self._entries:
                self._judge_exit(pair)

    def remove_device(self, key: bytes) -> None:
        """Remove a device, and the cached grants of its addresses that no other device has."""
        self._forget(self._drop_device(key))

    def _store_device(self, key: bytes, device: _Device) -> None:
        self._devices[key] = device
        for prefix in device.prefixes:
            self._device_keys[prefix] = key

    def _drop_device(self, key: bytes) -> list[IPNetwork]:
        """Delete a device, and return the prefixes that were still its own."""
        device = self._devices.pop(key, _Device((), None))
        own = [prefix for prefix in device.prefixes if self._device_keys.get(prefix) == key]
        for prefix in own:
            del self._device_keys[prefix]
        return own

    def _judge_exit(self, pair: Pair) -> None:
        key = self._device_keys.longest_match(ip_address(pair.source))
        exit_grants = None if key is None else self._devices[key].exit_grants
        if exit_grants is None:
            self._remove(pair)
        else:
            self._set_grants(pair, exit_grants)

    # The table

    def expire(self, matches: Mapping[Pair, int]) -> None:
        """Forget the address pairs whose packet counters have not changed since the last call."""
        for pair, count in matches.items():
            if pair not in self.grants:
                continue
            entry = self._entries[pair]
            if entry.matches == count:
                self._remove(pair)
            entry.matches = count

    def clear(self) -> None:
        """Forget all cached address pairs and their grants."""
        for pair in list(self._entries):
            self._remove(pair)

    def _forget(self, prefixes: Iterable[IPNetwork]) -> None:
        for pair in self._pairs_in(prefixes):
            self._remove(pair)

    def _pairs_in(self, prefixes: Iterable[IPNetwork]) -> list[Pair]:
        """Return the (client, server) pairs with an address in these prefixes, in a fixed order."""
        found = (pairs for prefix in prefixes for _, pairs in self._by_address.inside(prefix))
        return sorted(set(chain.from_iterable(found)))

    def _sender(self, name: Hashable) -> _Sender:
        return self._senders.setdefault(name, _Sender(name))

    def _add(self, pair: Pair, sender: _Sender) -> None:
        self._entries[pair] = _Entry(sender)
        for address in _host_prefixes(pair):
            self._by_address.setdefault(address, set()).add(pair)

    def _set_grants(self, pair: Pair, text: str) -> None:
        entry = self._entries[pair]
        sender = entry.sender
        if self.grants.get(pair) != text:
            sender.allowed.pop(pair, None)
            sender.denied.pop(pair, None)
            (sender.denied if text == NOTHING else sender.allowed)[pair] = None
            self._drop_grants(pair)
            self.grants[pair] = text
            self.memory.add(text)
            self._changed.add(pair)
            entry.matches = None  # The kernel gets a new element, with a new counter.
        self._released += self._take_packets(entry)
        self._evict(sender)

    def _evict(self, sender: _Sender) -> None:
        for pairs, limit in (sender.denied, MAX_DENIED_PAIRS), (sender.allowed, MAX_ALLOWED_PAIRS):
            if len(pairs) > limit:
                self._counters["pairs_evicted"] += 1
                self._remove(next(iter(pairs)))
        while len(self.grants) > MAX_PAIRS or self.memory.bytes > self.max_grant_bytes:
            largest = max(self._senders.values(), key=_Sender.count_pairs)
            count = min(EVICTION_BATCH, (largest.count_pairs() + 1) // 2)
            self._counters["pairs_evicted"] += count
            for pair in list(islice(chain(largest.denied, largest.allowed), count)):
                self._remove(pair)

    def _remove(self, pair: Pair) -> None:
        entry = self._entries.pop(pair)
        sender = entry.sender
        sender.allowed.pop(pair, None)
        sender.denied.pop(pair, None)
        self._drop_grants(pair)
        self._unasked.discard((sender, pair))
        self._asked.discard(pair)
        self._client.cancel(PairQuery(*pair))
        self._counters["pair_packets_dropped"] += len(self._take_packets(entry))
        self._drop_if_idle(sender)
        for address in _host_prefixes(pair):
            self._by_address[address].remove(pair)
            if not self._by_address[address]:
                del self._by_address[address]

    def _drop_grants(self, pair: Pair) -> None:
        if (text := self.grants.pop(pair, None)) is not None:
            self.memory.remove(text)
            self._changed.add(pair)

    def _take_packets(self, entry: _Entry) -> list[Packet]:
        waiting = entry.waiting
        entry.waiting = []
        self._waiting_packets -= len(waiting)
        for sender, _ in waiting:
            sender.packets -= 1
            self._drop_if_idle(sender)
        return [packet for _, packet in waiting]

    def _drop_if_idle(self, sender: _Sender) -> None:
        if not sender.packets and not sender.count_pairs():
            self._senders.pop(sender.name, None)


def _host_prefixes(pair: Pair) -> Iterator[IPNetwork]:
    return map(ip_network, set(pair) - {OUTSIDE})
