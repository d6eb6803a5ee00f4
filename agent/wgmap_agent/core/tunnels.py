"""All tunnels: whose a prefix is, by Map-Version, and what the device and the routes should be.

A prefix belongs to one peer of a device (cryptokey routing), so one table drives AllowedIPs and
routes. Where a message and the table differ about a prefix, only a refresh can tell: its answer
wins.
"""

from collections.abc import Container, Iterable
from collections.abc import Mapping as Dict
from dataclasses import replace

from wgmap.addresses import Endpoint, IPAddress, IPNetwork, host_prefix
from wgmap.wg.device import DeviceState
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.prefixes import PrefixTable
from wgmap_agent.core.records import Withdrawn, is_inside, overlaps
from wgmap_agent.core.schedule import Recent
from wgmap_agent.core.tunnel import Event, Phase, Tunnel
from wgmap_agent.core.types import Common, Entry, Interface, Kind, Mapping, Route, State

VERSIONS = 1 << 12
RELAYED_MTU = 1280  # the least of IPv6: nobody knows the other end's uplink
LEAVE_S = 1.0  # nothing goes to a relay that was left
# Between two device dumps, for each peer: at rest, and while handshakes are in progress. A dump
# costs 10 us a peer.
REST_S, BUSY_S = 500e-6, 100e-6


def is_newer(version: int, than: int) -> bool:
    """Compare Map-Versions (RFC 9302, section 6.1); 0 means "none" and is never newer."""
    return version != 0 and (than == 0 or 0 < (version - than) % VERSIONS < VERSIONS // 2)


class Tunnels:
    """The tunnels by key, by prefix and by endpoint."""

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
        self._owners = PrefixTable[Tunnel]()
        self._endpoints: dict[Endpoint, Tunnel] = {}
        self.at = self._endpoints.get
        self._withdrawn = Recent[IPNetwork, int](4_096)  # a late notification brings none back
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
        if tunnel.phase is Phase.CLOSED:
            self._remove(tunnel)
        if tunnel.path.left and now == tunnel.path.set_at:
            self._due.set((self._has_left, tunnel), now + LEAVE_S)

    def _has_left(self, _: float, tunnel: Tunnel) -> None:
        tunnel.path.left = None
        self._touched[tunnel] = None

    def polled(self, now: float, asked: float, state: DeviceState) -> None:
        """Take in what the data device, asked at ``asked``, says of all peers."""
        # The longer nothing has begun, the longer it takes until it is asked again.
        age, settings = now - self._began_at, self._settings
        wait = min(settings.poll_s, max(settings.poll_min_s, age / 4))
        each = BUSY_S if age < settings.poll_s else REST_S
        self._due.set((self._poll,), now + max(wait, each * len(state.peers)))
        for tunnel in self.all():
            before, peer = tunnel.path.endpoint, state.peers.get(tunnel.key)
            tunnel.polled(peer, asked, now)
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
                mappings[peer.key] = Mapping(peer.key, (peer.endpoint,), prefixes, expires, None)
        # Another key of ours had other sessions, which end when the device gets this one.
        is_kept = device.public_key == self._common.identity.data_key
        for mapping in mappings.values():
            tunnel = self.take(now, mapping, new=True)
            if tunnel is not None and mapping.key in device.peers:
                tunnel.adopt(device.peers[mapping.key], now, is_kept=is_kept)
                self.note(now, tunnel)

    def take(self, now: float, mapping: Mapping, *, new: bool, wins: bool = False) -> Tunnel | None:
        """Take in what a map server says of a peer; None: there is no tunnel.

        ``new``: one may be made. ``wins``: it answers a refresh, and names all that the peer has.
        """
        tunnel, named = self._keys.get(mapping.key), mapping.prefixes.items()
        taken = {one: v for one, v in named if wins or not self._is_outdated(one, v, tunnel)}
        if tunnel is None:
            owner = next((self._owners[one] for one in taken if one in self._owners), None)
            if owner and owner.mapping.prefixes.keys() <= taken.keys():
                tunnel = owner  # its peer has switched keys
        foreign = self._foreign_inside(taken, tunnel)
        if not wins and mapping.confirmed is not None:
            stale = (one for one in mapping.prefixes if one not in taken)
            foreign += [one for one in stale if self._owners.get(one, tunnel) is not tunnel]
            self.conflicting |= dict.fromkeys(foreign)
        if not taken:
            return tunnel
        old = None if wins else tunnel and tunnel.mapping
        # A server may lag behind the table, but not behind what is over, or is of a former run.
        is_over = old and (old.confirmed is None or old.expires <= now)
        kept = old.prefixes if old and not (is_over and mapping.confirmed is not None) else {}
        if tunnel is None:
            idle = (one for one in self._keys.values() if one.phase is Phase.IDLE)
            if new and len(self._keys) >= self._settings.max_tunnels and (one := next(idle, None)):
                self.on(Event.TIMEOUT, now, one)  # it can come back as well
            if not new or len(self._keys) >= self._settings.max_tunnels:
                self._common.counters["tunnel_setup_limit_reached"] += new
                return None
            tunnel = Tunnel(self._common, mapping, mapping.key, now)
        for prefix in (*taken, *(foreign if wins else ())):
            owner = self._owners.get(prefix)
            if owner is not None and owner is not tunnel:
                self._lose(now, owner, {prefix})
        self._replace(now, tunnel, replace(mapping, prefixes={**kept, **taken}))
        return tunnel

    def withdraw(self, now: float, gone: Withdrawn, there: Container[IPNetwork] = ()) -> None:
        """Take in that nobody has a prefix any more; ``there``: what the same message names.

        A mapping may have come narrowed, without what others have inside it: its parts go too.
        """
        owner = self._owners.get(gone.prefix)
        known = owner.mapping.prefixes[gone.prefix] if owner else 0
        if gone.version and is_newer(known, gone.version):
            return
        self._withdrawn[gone.prefix] = gone.version or known
        if owner is not None:
            self._lose(now, owner, {gone.prefix})
        if gone.key and (whole := self._keys.get(gone.key)):
            parts = {
                prefix
                for prefix, version in whole.mapping.prefixes.items()
                if is_inside(prefix, gone.prefix) and prefix not in there
                if not (gone.version and is_newer(version, gone.version))
            }
            self._lose(now, whole, parts)

    def _is_outdated(self, prefix: IPNetwork, version: int, tunnel: Tunnel | None) -> bool:
        """Say whether the table knows better whose a prefix is than a message about a tunnel."""
        gone, owner = self._withdrawn.get(prefix), self._owners.get(prefix)
        is_ours = overlaps(prefix, self._common.identity.prefixes)  # a former run differed
        if is_ours or (gone is not None and not is_newer(version, gone)):
            return True
        known = owner.mapping.prefixes[prefix] if owner else 0
        if is_newer(version, known) or version == known == 0:
            return False  # without versions the last word counts
        return version != known or owner is not tunnel

    def _foreign_inside(self, wide: Dict[IPNetwork, int], tunnel: Tunnel | None) -> list[IPNetwork]:
        """Return others' prefixes inside these: servers name none that holds a foreign one."""
        return [
            prefix
            for outer in wide
            for prefix, owner in self._owners.inside(outer)
            if owner is not tunnel and prefix != outer
        ]

    def _lose(self, now: float, tunnel: Tunnel, gone: set[IPNetwork]) -> None:
        rest = {one: v for one, v in tunnel.mapping.prefixes.items() if one not in gone}
        if not rest:
            self.on(Event.WITHDRAWN, now, tunnel)
        elif gone:
            self._replace(now, tunnel, replace(tunnel.mapping, prefixes=rest))

    def _replace(self, now: float, tunnel: Tunnel, mapping: Mapping) -> None:
        self._remove(tunnel)
        tunnel.advertised(mapping, now)
        self._keys[mapping.key] = tunnel
        for prefix in mapping.prefixes:
            self._owners[prefix] = tunnel
            self._withdrawn.pop(prefix, None)
        self._endpoints |= dict.fromkeys(mapping.endpoints, tunnel)
        self.note(now, tunnel)

    def _remove(self, tunnel: Tunnel) -> None:
        mapping = tunnel.mapping
        if self._keys.get(mapping.key) is not tunnel:
            return
        del self._keys[mapping.key]
        for prefix in mapping.prefixes:
            del self._owners[prefix]
        for endpoint in mapping.endpoints:
            if self._endpoints.get(endpoint) is tunnel:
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
                route = Route(Interface.DATA, self._sources.get(prefix.version), mtu)
                entries[Kind.ROUTE, prefix] = route
            if tunnel.path.left:  # from the TUN it is dropped
                relay = host_prefix(tunnel.path.left.address)
                entries[Kind.ROUTE, relay] = Route(Interface.TUN, None)
            self._names[tunnel] = tuple(entries)
            self.state |= entries
            names |= entries.keys()
        return names
