"""All tunnels: which peer has which prefix and key, and what the device and the routes should be.

A tunnel belongs to a peer ID, which map servers choose: a peer cannot shed it by changing its key
or its prefixes. An authoritative message about a peer replaces what is known of that peer.

A prefix and a key each belong to one peer of a device (cryptokey routing), so one table drives
AllowedIPs and routes. Where a message is older than the table, or contradicts what is known of
another peer, only a refresh can tell: its answer wins.
"""

from collections.abc import Iterable
from collections.abc import Mapping as Dict
from dataclasses import replace

from wgmap.addresses import Endpoint, IPAddress, IPNetwork, host_prefix
from wgmap.wg.device import DeviceState
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.prefixes import PrefixTable
from wgmap_agent.core.records import Withdrawal, overlaps
from wgmap_agent.core.schedule import Recent
from wgmap_agent.core.tunnel import Event, Phase, Tunnel
from wgmap_agent.core.types import Common, Entry, Interface, Kind, Mapping, RouteEntry, State

VERSIONS = 1 << 12
MAX_REFUTED = 4096  # the oldest makes room
MAX_PREFIXES = 256  # of one peer: 128 in a message, and pieces that were looked up one by one
RELAYED_MTU = 1280  # the least of IPv6: nobody knows the other end's uplink
LEAVE_S = 1.0  # nothing goes to a relay that was left
# Between two device dumps, for each peer: at rest, and while handshakes are in progress. A dump
# costs 10 us a peer.
REST_S, BUSY_S = 500e-6, 100e-6


def is_newer(version: int, than: int) -> bool:
    """Compare Map-Versions (RFC 9302, section 6.1); 0 means "none" and is never newer."""
    return version != 0 and (than == 0 or 0 < (version - than) % VERSIONS < VERSIONS // 2)


def _kept(now: float, old: Mapping, new: Mapping) -> Dict[IPNetwork, int]:
    """Return the prefixes that a peer keeps although a new message may not name them."""
    if new.confirmed is None:
        return old.prefixes  # that server may know less than we do
    is_current = old.confirmed is not None and now < old.expires
    return old.prefixes if new.is_partial and is_current else {}


class Tunnels:
    """The tunnels by peer ID, by key, by prefix and by endpoint."""

    def __init__(self, common: Common) -> None:
        self.state = State()  # what the device and the kernel should have for all tunnels
        self.busy: dict[Tunnel, None] = {}  # had an event: the agent does what it leads to
        self.conflicting: dict[IPNetwork, None] = {}  # only a refresh can tell whose they are
        self._common, self._settings, self._due = common, common.settings, common.due
        self._sources = {
            one.version: one.network_address
            for one in reversed(common.identity.prefixes)
            if one.num_addresses == 1  # a router's prefix has none: the kernel picks
        }
        self._keys = dict[PublicKey, Tunnel]()  # by the newest key of the peer
        self.of_key = self._keys.get
        self._peers: dict[int, Tunnel] = {}  # by peer ID, where that is known
        self.of_peer = self._peers.get
        # Peers that a server without authority named, and one with authority did not confirm.
        self._refuted = Recent[int, None](MAX_REFUTED)
        self._switching: set[Tunnel] = set()  # the device still has the former key of these
        self._owners = PrefixTable[Tunnel]()
        # A peer behind the same NAT as another can register that one's endpoint as well.
        self._endpoints: dict[Endpoint, list[Tunnel]] = {}
        self._due.set((self._poll,), 0.0)
        self._began_at = 0.0  # the newest handshake or path
        self._touched: dict[Tunnel, None] = {}
        self._names: dict[Tunnel, Iterable[Entry]] = {}  # its entries in ``state``

    def all(self) -> tuple[Tunnel, ...]:
        """Return all tunnels."""
        return tuple(self._keys.values())

    def of(self, address: IPAddress) -> Tunnel | None:
        """Return the tunnel with the longest prefix that holds an address."""
        return self._owners.longest_match(address)

    def at(self, endpoint: Endpoint) -> tuple[Tunnel, ...]:
        """Return the tunnels whose peers have registered an endpoint."""
        return tuple(self._endpoints.get(endpoint, ()))

    def on(self, event: Event, now: float, tunnel: Tunnel) -> None:
        """Have a tunnel take in an event."""
        tunnel.on(event, now)
        self.note(now, tunnel)

    def note(self, now: float, tunnel: Tunnel) -> None:
        """Note that something happened to a tunnel."""
        self.busy[tunnel] = self._touched[tunnel] = None
        self._due.set((self._timeout, tunnel), tunnel.deadline)
        if now in {tunnel.path.set_at, tunnel.begun}:
            self._began_at = now
            self._due.hasten((self._poll,), now + self._settings.poll_min_s)
        self._switching.discard(tunnel)
        if tunnel.phase is Phase.CLOSED:
            self._remove(tunnel)
        elif tunnel.key != tunnel.mapping.key:
            self._switching.add(tunnel)
        if tunnel.path.left and now == tunnel.path.set_at:
            self._due.set((self._has_left, tunnel), now + LEAVE_S)

    def _has_left(self, _: float, tunnel: Tunnel) -> None:
        tunnel.path.left = None
        self._touched[tunnel] = None

    def on_device_dump(self, now: float, asked: float, state: DeviceState) -> None:
        """Take in what the data device, asked at ``asked``, says of all peers."""
        # The longer nothing has begun, the longer it takes until it is asked again.
        age, settings = now - self._began_at, self._settings
        wait = min(settings.poll_s, max(settings.poll_min_s, age / 4))
        each = BUSY_S if age < settings.poll_s else REST_S
        self._due.set((self._poll,), now + max(wait, each * len(state.peers)))
        for tunnel in self.all():
            before, peer = tunnel.path.endpoint, state.peers.get(tunnel.key)
            tunnel.on_device_dump(peer, asked, now)
            is_changed = tunnel.todo or tunnel.path.untried or now == tunnel.begun
            is_moved = before != tunnel.path.endpoint or (peer and peer.endpoint != before)
            if is_changed or is_moved:
                self.note(now, tunnel)
            self._due.set((self._timeout, tunnel), tunnel.deadline)

    def rekeyed(self, now: float, state: DeviceState) -> None:
        """Take in the last dump before the device gets another key: only later sessions count."""
        for tunnel in self.all():
            tunnel.rekeyed(state.peers.get(tunnel.key))
        self._began_at = now
        self._due.hasten((self._poll,), now + self._settings.poll_min_s)

    def _poll(self, now: float) -> None:
        self._common.effects.poll[Interface.DATA] = None  # without peers too: it has a key and port
        self._due.set((self._poll,), now + self._settings.poll_s)  # where no answer comes

    def _timeout(self, now: float, tunnel: Tunnel) -> None:
        confirmed, settings = tunnel.mapping.confirmed or 0.0, self._settings
        is_known = now < max(tunnel.mapping.expires, confirmed + settings.unconfirmed_s)
        if tunnel.phase is not Phase.IDLE:
            self._due.set((self._poll,), now)  # a dump says whether the peer still sends
        elif self._common.is_alone and is_known:
            # It stays: it can't be looked up, nor can we.
            self._due.set((self._timeout, tunnel), now + settings.idle_timeout_s)
        else:
            self.on(Event.TIMEOUT, now, tunnel)

    def adopt(self, now: float, device: DeviceState, known: Iterable[Mapping]) -> None:
        """Take over the peers that a former run left on the device, and those that it knew."""
        mappings = {one.key: one for one in known if now < one.expires}
        for peer in device.peers.values():
            if peer.allowed_ips and peer.endpoint:
                saved = mappings.get(peer.key)
                expires = saved.expires if saved else now + self._settings.unconfirmed_s
                prefixes = dict.fromkeys(peer.allowed_ips, 0)  # whatever a server says is newer
                peer_id = saved.peer_id if saved else 0
                mappings[peer.key] = Mapping(
                    peer.key, (peer.endpoint,), prefixes, expires, None, peer_id=peer_id
                )
        # Another key of ours had other sessions, which end when the device gets this one.
        is_kept = device.public_key == self._common.identity.data_key
        for mapping in mappings.values():
            tunnel = self.take(now, mapping, new=True)
            if tunnel is not None and mapping.key in device.peers:
                tunnel.adopt(device.peers[mapping.key], now, is_kept=is_kept)
                self.note(now, tunnel)

    def find(self, mapping: Mapping) -> Tunnel | None:
        """Return the tunnel to the peer of a mapping: by key only if the tunnel has no peer ID."""
        tunnel = self._peers.get(mapping.peer_id) or self._keys.get(mapping.key)
        return tunnel if tunnel and tunnel.mapping.peer_id in (0, mapping.peer_id) else None

    def trusted_part(self, mapping: Mapping) -> Mapping | None:
        """Return what may be taken from a notification; None if nothing may.

        A peer can choose the server that notifies us, and so one that is cut off from the quorum
        and has missed a revocation, or the loss of a prefix. Such a notification gives no prefix
        to a known peer, and a new peer gets a tunnel only until it is refuted.
        """
        if mapping.confirmed is not None:
            return mapping
        tunnel = self.find(mapping)
        if tunnel is None:
            return None if mapping.peer_id in self._refuted else mapping
        known = tunnel.mapping.prefixes
        prefixes = {prefix: v for prefix, v in mapping.prefixes.items() if prefix in known}
        # Either way the mapping is unconfirmed then, and is looked up again.
        if not prefixes:
            return replace(tunnel.mapping, confirmed=None)
        return replace(mapping, prefixes=prefixes)

    def take(self, now: float, mapping: Mapping, *, new: bool, wins: bool = False) -> Tunnel | None:
        """Apply a map server's mapping of a peer, and return its tunnel if it has one then.

        ``new``: a tunnel may be made. ``wins``: the mapping answers a refresh.
        """
        tunnel = self.find(mapping)
        is_authoritative = mapping.confirmed is not None
        if is_authoritative:
            self._refuted.pop(mapping.peer_id, None)
        if tunnel and not wins and self._is_outdated(tunnel, mapping.prefixes):
            if is_authoritative:
                self._doubt(tunnel)
            return tunnel
        taken = self._free_prefixes(mapping, tunnel, wins=wins)
        if not taken or self._is_key_taken(mapping.key, tunnel):
            if tunnel is None or not is_authoritative:
                return tunnel
            self.on(Event.WITHDRAWN, now, tunnel)
            return None
        kept = {} if tunnel is None or wins else _kept(now, tunnel.mapping, mapping)
        if tunnel is None:
            if not (new and self._make_room(now)):
                return None
            tunnel = Tunnel(self._common, mapping, mapping.key, now)
        for prefix in (*taken, *(self._foreign_inside(taken, tunnel) if wins else ())):
            if self._owners.get(prefix) is not tunnel:
                self.unmap(now, prefix)
        unnamed = [item for item in kept.items() if item[0] not in taken]
        prefixes = dict([*unnamed, *taken.items()][-MAX_PREFIXES:])
        self._replace(now, tunnel, replace(mapping, prefixes=prefixes))
        return tunnel

    def withdraw(self, now: float, withdrawal: Withdrawal) -> None:
        """Close the tunnel to a peer that has no usable mapping left."""
        tunnel = self._peers.get(withdrawal.peer_id)
        if tunnel is None:
            return
        if self._is_outdated(tunnel, withdrawal.prefixes):
            self._doubt(tunnel)
        else:
            self.on(Event.WITHDRAWN, now, tunnel)

    def answered(self, now: float, prefix: IPNetwork, mappings: Iterable[Mapping]) -> None:
        """Take a prefix from its tunnel if the authoritative answer for it is of another peer."""
        owner = self._owners.get(prefix)
        if owner is None or prefix in self.conflicting or owner in map(self.find, mappings):
            return
        if owner.mapping.confirmed is None:
            self._refuted[owner.mapping.peer_id] = None
        self.unmap(now, prefix)

    def unmap(self, now: float, prefix: IPNetwork) -> None:
        """Take a prefix from the tunnel that has it, if any."""
        tunnel = self._owners.get(prefix)
        if tunnel is None:
            return
        rest = dict(tunnel.mapping.prefixes)
        del rest[prefix]
        if not rest:
            self.on(Event.WITHDRAWN, now, tunnel)
            return
        self._replace(now, tunnel, replace(tunnel.mapping, prefixes=rest))
        self._doubt(tunnel)  # a message about its peer was missed

    def _doubt(self, tunnel: Tunnel) -> None:
        """Have the mapping of a tunnel refreshed."""
        self.conflicting[next(iter(tunnel.mapping.prefixes))] = None

    def _is_outdated(self, tunnel: Tunnel, named: Dict[IPNetwork, int]) -> bool:
        """Say whether a message names one of a tunnel's prefixes with an older Map-Version."""
        known = tunnel.mapping.prefixes
        return any(is_newer(known.get(prefix, 0), version) for prefix, version in named.items())

    def _is_key_taken(self, key: PublicKey, tunnel: Tunnel | None) -> bool:
        """Say whether the tunnel to another peer has a key.

        Any peer can register a key that another has given up, so that must not displace a tunnel.
        """
        if tunnel is not None and key == tunnel.mapping.key:
            return False
        if holder := self._keys.get(key):
            self._doubt(holder)
            return True
        return any(other.key == key for other in self._switching if other is not tunnel)

    def _free_prefixes(
        self, mapping: Mapping, tunnel: Tunnel | None, *, wins: bool
    ) -> dict[IPNetwork, int]:
        """Return the prefixes of a mapping that no other tunnel has a better claim to."""
        free: dict[IPNetwork, int] = {}
        disputed = []
        for prefix, version in mapping.prefixes.items():
            if overlaps(prefix, self._common.identity.prefixes):
                continue  # a former run had other prefixes
            owner = self._owners.get(prefix)
            known = owner.mapping.prefixes[prefix] if owner else 0
            if wins or owner is tunnel or not known or is_newer(version, known):
                free[prefix] = version
            else:
                disputed.append(prefix)
        if not wins and mapping.confirmed is not None:
            self.conflicting |= dict.fromkeys((*disputed, *self._foreign_inside(free, tunnel)))
        return free

    def _make_room(self, now: float) -> bool:
        """Close an idle tunnel if there are too many; False if all are in use."""
        if len(self._keys) < self._settings.max_tunnels:
            return True
        idle = next((other for other in self._keys.values() if other.phase is Phase.IDLE), None)
        if idle is None:
            self._common.counters["tunnel_setup_limit_reached"] += 1
            return False
        self.on(Event.TIMEOUT, now, idle)  # it can come back as well
        return True

    def _foreign_inside(self, wide: Dict[IPNetwork, int], tunnel: Tunnel | None) -> list[IPNetwork]:
        """Return others' prefixes inside these: servers name none that holds a foreign one."""
        return [
            prefix
            for outer in wide
            for prefix, owner in self._owners.inside(outer)
            if owner is not tunnel and prefix != outer
        ]

    def _replace(self, now: float, tunnel: Tunnel, mapping: Mapping) -> None:
        self._remove(tunnel)
        tunnel.advertised(mapping, now)
        self._keys[mapping.key] = tunnel
        if mapping.peer_id:
            self._peers[mapping.peer_id] = tunnel
        for prefix in mapping.prefixes:
            self._owners[prefix] = tunnel
        for endpoint in set(mapping.endpoints):
            self._endpoints.setdefault(endpoint, []).append(tunnel)
        self.note(now, tunnel)

    def _remove(self, tunnel: Tunnel) -> None:
        mapping = tunnel.mapping
        if self._keys.get(mapping.key) is not tunnel:
            return
        del self._keys[mapping.key]
        self._peers.pop(mapping.peer_id, None)
        for prefix in mapping.prefixes:
            del self._owners[prefix]
        for endpoint in set(mapping.endpoints):
            self._endpoints[endpoint].remove(tunnel)
            if not self._endpoints[endpoint]:
                del self._endpoints[endpoint]

    def refresh(self) -> set[Entry]:
        """Compute ``state`` again for tunnels that had an event; return what may differ now."""
        touched, self._touched = self._touched, {}
        names = {name for tunnel in touched for name in self._names.pop(tunnel, ())}
        for name in names:
            self.state.pop(name, None)  # two tunnels may have had it: a key that was switched
        for tunnel in touched:
            if tunnel.phase is Phase.CLOSED:
                continue
            entries = State({(Kind.PEER, (Interface.DATA, tunnel.key)): tunnel.peer()})
            for prefix in tunnel.mapping.prefixes if tunnel.phase is Phase.UP else ():
                mtu = RELAYED_MTU if tunnel.path.is_relayed else 0
                route = RouteEntry(Interface.DATA, self._sources.get(prefix.version), mtu)
                entries[Kind.ROUTE, prefix] = route
            if tunnel.path.left:  # from the TUN it is dropped
                relay = host_prefix(tunnel.path.left.address)
                entries[Kind.ROUTE, relay] = RouteEntry(Interface.TUN, None)
            self._names[tunnel] = tuple(entries)
            self.state |= entries
            names |= entries.keys()
        return names
