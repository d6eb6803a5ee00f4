"""The core of the agent: a method for each event, then ``replies`` and ``effects``.

The host calls a method with ``now`` (seconds, never going back), sends ``replies`` at once, applies
``effects`` when no input is left to read, and calls ``timer`` at ``deadline``. An exception is a
fault of ours and ends the process; what comes from outside is rejected by value, and counted.
"""

from collections import ChainMap, deque
from collections.abc import Iterable
from collections.abc import Mapping as Dict
from dataclasses import replace
from ipaddress import IPv6Address

from wgmap.addresses import Endpoint, IPAddress, host_prefix
from wgmap.lisp.messages import MapReply
from wgmap.protocol.nat_probe import ANSWER
from wgmap.wg.device import DeviceState
from wgmap.wg.keys import PrivateKey
from wgmap_agent.core import packet as ip
from wgmap_agent.core.flows import Flows
from wgmap_agent.core.lookups import CONTACT, DOUBT, REFRESH, Lookup, Lookups, Trace
from wgmap_agent.core.outside import Outside
from wgmap_agent.core.reconcile import Reconciler
from wgmap_agent.core.records import Reading, Records, is_confirmed
from wgmap_agent.core.registration import Registration
from wgmap_agent.core.servers import Server, Servers
from wgmap_agent.core.tunnel import NEVER, Do, Event, Phase, Tunnel
from wgmap_agent.core.tunnels import Tunnels
from wgmap_agent.core.types import (
    Common,
    DeviceEntry,
    Effects,
    Interface,
    Kind,
    PeerStatus,
    Refusal,
    Replies,
    State,
    Status,
)

MOVE_S = 0.2  # between two changes of addresses: a flapping interface is followed no faster
SAVE_S = 30.0  # between two changes of what is saved of known peers
SWITCH_S = 0.05  # from the acknowledgement of a new key until the tunnels are given up
DRAIN_S = 0.05  # from then until the device gets it: what is queued there needs the old sessions


class Agent:
    """Decides everything that the agent does."""

    def __init__(self, common: Common, secret: PrivateKey, base: State) -> None:
        """``secret``: of the data device. ``base``: what always holds, such as links."""
        self.identity, self._counters = common.identity, common.counters
        self._common, self._base, self._on_disk = common, base, replace(common.saved)
        self._saved_at = -NEVER
        self._records = Records(common)
        self._servers = Servers(common, self._records)
        self.servers = self._servers.order  # the preferred one first
        self._lookups = Lookups(common, self._servers, self._records)
        self._lookups.over = self._answered
        self._registration = Registration(common, self._servers)
        self.is_registered = self._registration.is_registered
        self._tunnels = Tunnels(common)
        self._flows = Flows(common, secret, self._tunnels, self._registration)
        self._outside = Outside(common, self._servers, self._registration, self._tunnels)
        self.deadline = common.due.next  # when ``timer`` is to be called; infinite: never
        self._reconciler = Reconciler(common.due, common.problems)
        self.on_kernel_state = self._reconciler.on_kernel_state
        self.failed = self._reconciler.failed
        self._own = State()  # our data device and the control peers, as they were desired last
        self._told = deque[float](maxlen=int(common.settings.budget_per_s))  # when, by ICMP errors
        self._moved_at = -NEVER
        self._device_key, self._drained_at = common.identity.data_key, NEVER

    def start(self, now: float, found: State, devices: Dict[Interface, DeviceState]) -> None:
        """Begin with what the kernel and the devices have: the first event of all."""
        self._reconciler.start(found, devices)
        self._servers.on_device_dump(now, devices[Interface.CONTROL], is_first=True)
        self._tunnels.adopt(now, devices[Interface.DATA], self._lookups.known(now))
        if self._tunnels.all() and self._common.saved.revocation is None:
            self._common.saved.revocation = 0  # one of them may be revoked: it ended before it knew
        for tunnel in self._tunnels.all():
            self._lookups.subscribe(now, None, tunnel.mapping)
            if tunnel.read is None:  # the host was restarted: the peer has a session that is lost
                nonce = self._flows.new_id(now, CONTACT)
                self._flows.greet(now, tunnel, nonce, tunnel.mapping.endpoints)
        self._outside.moved(now)

    def packet(self, now: float, packet: bytes) -> None:
        """Take in a packet from the TUN: its destination has no established tunnel."""
        header, who = ip.read(packet), self.identity
        drop = ip.drop_reason(header, who.prefixes, who.overlay) if header else "malformed"
        if header is None or drop is not None:
            self._counters[f"packet_dropped_{drop}"] += 1
            return
        tunnel = self._tunnels.of(header.destination)
        if tunnel is not None and tunnel.phase is Phase.UP:
            self._common.effects.packets.append(packet)  # it was in the TUN when the route changed
        elif tunnel is not None:
            self._flows.add(tunnel, packet)
            self._tunnels.on(Event.PACKET, now, tunnel)
        elif refusal := self._lookups.refusal(header.destination):
            self._reject(now, (packet,), refusal)
        elif self._flows.add(header.destination, packet):
            nonce = self._flows.new_id(now, CONTACT)
            if not self._lookups.ask(now, host_prefix(header.destination), nonce):
                self._reject(now, self._flows.give_up(header.destination), Refusal.UNREACHABLE)

    def early(self, now: float, source: Endpoint, data: bytes) -> None:
        """Take in a message of our own from the data port: another agent's, or a map server's."""
        if data.startswith(bytes((ANSWER,))):
            self._outside.answered(now, data)
        else:
            self._flows.received(now, source, data)

    def datagram(self, now: float, source: IPv6Address, data: bytes) -> None:
        """Take in a datagram from port 4342 of an address on the control interface."""
        received = self._servers.received(now, source, data)
        if received is None:
            return
        server, message = received
        if isinstance(message, MapReply):
            self._lookups.answered(now, server, message)
        elif not (
            self._registration.notified(now, message)
            or self._lookups.listed(now, server, message.records)
        ):
            self._lookups.reported(server, message)
            reading = self._records.read(now, message.records)
            reading.mappings = list(filter(None, map(self._tunnels.trusted_part, reading.mappings)))
            self._take(now, reading, server, message.nonce, asked=False)

    def on_device_dump(
        self, now: float, asked: float, device: Interface, state: DeviceState
    ) -> None:
        """Take in the peers of a device, which was asked for them at ``asked``."""
        self._reconciler.on_device_dump(now, asked, device, state)
        if device is Interface.CONTROL:
            self._servers.on_device_dump(now, state)
        elif self._device_key == self._common.identity.data_key:
            self._tunnels.on_device_dump(now, asked, state)
        elif asked >= self._drained_at:  # it gets the new key, which expires all sessions
            self._tunnels.rekeyed(now, state)
            self._device_key, self._drained_at = self._common.identity.data_key, NEVER

    def addresses(self, now: float, underlay: tuple[IPAddress, ...]) -> None:
        """Take in the host's own underlay addresses, the best first."""
        self._common.underlay = underlay
        if now < self._moved_at + MOVE_S:
            self._common.due.set((self._move,), self._moved_at + MOVE_S)
        else:
            self._move(now)

    def rotate(self, now: float, secret: PrivateKey) -> None:
        """Register a new data key, which is on disk already; the device gets it after that."""
        self._flows.secrets.add(secret)
        self._records.own_keys.add(secret.public)
        self._registration.change(now, secret.public)

    def timer(self, now: float) -> None:
        """Do what is due."""
        for do, *about in self._common.due.take(now):
            do(now, *about)

    def trace(self, now: float, eid: IPAddress, why: int = REFRESH) -> tuple[Trace, ...]:
        """Ask every server for an overlay address; with CONTACT the peer is notified."""
        return self._lookups.trace(now, eid, self._flows.new_id(now, why))

    def forget(self, now: float, eid: IPAddress) -> None:
        """Remove the peer of an overlay address; the next packet to it is a first packet."""
        tunnel = self._tunnels.of(eid)
        if tunnel is not None:
            for prefix in tunnel.mapping.prefixes:
                self._lookups.end(prefix)
            self._tunnels.on(Event.WITHDRAWN, now, tunnel)

    def peer(self, now: float, eid: IPAddress) -> PeerStatus | None:
        """Describe the peer of an overlay address; None: it has no tunnel."""
        tunnel = self._tunnels.of(eid)
        return None if tunnel is None else tunnel.status(now)

    def status(self, now: float) -> Status:
        """Describe the agent for ``wgmap-agent status``."""
        tunnels = self._tunnels.all()
        sizes = {
            "now.queued_packets": self._flows.queued(),
            "now.lookups_pending": len(self._lookups.out),
            "now.unconfirmed_peers": sum(one.mapping.confirmed is None for one in tunnels),
            "now.peers_subscriptions_0": self._lookups.notified_by(0),
            "now.peers_subscriptions_1": self._lookups.notified_by(1),
        }
        return Status(
            self._registration.is_registered(now),
            self._servers.status(now),
            tuple(one.status(now) for one in tunnels),
            {**self._counters, **sizes},
            self._common.problems.all(now),
            {"tunnel_setup": self._common.setups.snapshot()},
        )

    def replies(self, now: float) -> Replies:
        """Hand over what somebody waits for."""
        self._settle(now)
        replies, self._common.replies = self._common.replies, Replies()
        return replies

    def effects(self, now: float) -> Effects:
        """Hand over what the kernel, the devices and the disk are to get."""
        who = self._common.identity
        if self._device_key != who.data_key and self._drained_at == NEVER:
            self._drained_at = now + DRAIN_S  # only now are all routes gone
            self._common.due.set((self._drained,), self._drained_at)
        before, peers = self._own, self._servers.peers()  # servers that left count
        self._own = {(Kind.PEER, name): peer for name, peer in peers.items()}
        self._own[Kind.DEVICE, Interface.DATA] = DeviceEntry(
            self._device_key, who.data_port, who.fwmark
        )
        touched = self._tunnels.refresh() | before.keys() | self._own.keys()
        desired = ChainMap(self._tunnels.state, self._own, self._base)
        changes = self._reconciler.changes(now, desired, touched)
        effects, self._common.effects = self._common.effects, Effects()
        effects.changes = [one for one in changes if one.kind is not Kind.ROUTE or one.new is None]
        effects.routes = [one for one in changes if one.kind is Kind.ROUTE and one.new is not None]
        saved, old = self._common.saved, self._on_disk
        is_urgent = saved != replace(old, peers=saved.peers)  # more than known peers has changed
        if is_urgent or (saved != old and now >= self._saved_at + SAVE_S):
            self._saved_at, self._on_disk = now, replace(saved)
            effects.save = self._on_disk
        return effects

    def _move(self, now: float) -> None:
        """Tell everybody of our addresses: map servers and peers learn them from a keepalive."""
        if self._common.underlay:  # between two networks there is none, and the next must not wait
            self._moved_at = now
        self._counters["address_changes"] += 1
        self._outside.moved(now)
        self._common.effects.wake += self._servers.peers()
        for tunnel in self._tunnels.all():
            self._tunnels.on(Event.MOVED, now, tunnel)

    def _switch(self, now: float) -> None:
        """Take the routes from the device, which is to get the data key that is registered."""
        self._common.identity = replace(self._common.identity, data_key=self._registration.key)
        for tunnel in self._tunnels.all():
            self._tunnels.on(Event.LOST, now, tunnel)

    def _drained(self, _: float) -> None:
        self._common.effects.poll[Interface.DATA] = None

    def _ask(self, now: float, tunnel: Tunnel, *, doubt: bool) -> None:
        """Look up a peer that has a tunnel: the contact begins at once, the reply confirms it."""
        nonce = self._flows.new_id(now, DOUBT if doubt else CONTACT)
        prefix = next(iter(tunnel.mapping.prefixes))
        is_sent = self._lookups.ask(now, prefix, nonce, again=tunnel.tries > 0)
        if doubt:
            self._flows.greet(now, tunnel, nonce, tunnel.path.take_untried())
        elif is_sent and tunnel.mapping.expires > now:
            self._flows.begin(now, tunnel, nonce, asked=True)

    def _answered(self, now: float, lookup: Lookup) -> None:
        reading, destination = lookup.reading, lookup.prefix.network_address
        self._take(now, reading, lookup.server, lookup.nonce, asked=True)
        if is_confirmed(lookup.records):
            self._tunnels.answered(now, lookup.prefix, reading.mappings)
        if lookup.expired and (expired := self._tunnels.of_key(lookup.expired)):
            self._tunnels.on(Event.WITHDRAWN, now, expired)
        if self._tunnels.of(destination) is not None:
            return
        if reading.mappings and lookup.nonce >> 62 == CONTACT:
            # We know of a newer version, maybe of another mapping: only a refresh can tell.
            self._lookups.ask(now, lookup.prefix, self._flows.new_id(now, DOUBT))
            return
        refusal = reading.refusal or Refusal.UNREACHABLE
        self._reject(now, self._flows.give_up(destination), refusal)

    def _take(
        self, now: float, reading: Reading, server: Server | None, nonce: int, *, asked: bool
    ) -> None:
        """Take in what a message says of peers; its nonce says what a notification is about."""
        self._close_ended(now, reading)
        why = nonce >> 62
        for mapping in reading.mappings:
            wins = asked and why == DOUBT and mapping.confirmed is not None
            if why != CONTACT and mapping.confirmed is not None:  # no first packet waits
                self._lookups.changed(mapping)
            known = self._tunnels.find(mapping)
            former = known.mapping.key if known else mapping.key
            # Of other peers only those concern us that have a part of what a tunnel leads to.
            parts = (self._tunnels.of(prefix.network_address) for prefix in mapping.prefixes)
            new = why in (CONTACT, DOUBT) or (known is None and any(parts))
            tunnel = self._tunnels.take(now, mapping, new=new, wins=wins)
            if tunnel is None:
                continue
            if former != tunnel.mapping.key:
                self._lookups.unsubscribe(former)  # its peer switched keys
            is_up = tunnel.phase is Phase.UP
            self._lookups.subscribe(now, server, tunnel.mapping, is_up=is_up)
            if why == CONTACT:
                self._flows.begin(now, tunnel, nonce, asked=asked)
            elif why == DOUBT and not asked:
                self._flows.begin(now, tunnel, nonce, asked=False, event=Event.DOUBT)
            elif self._flows.found(tunnel):
                self._tunnels.on(Event.PACKET, now, tunnel)

    def _close_ended(self, now: float, reading: Reading) -> None:
        """Close the tunnels to peers that are revoked, or have no usable mapping left."""
        if not (reading.withdrawals or reading.revoked):
            return
        self._lookups.ended(reading)
        self._saved_at = -NEVER  # before a crash can bring them back
        for revoked in filter(None, map(self._tunnels.of_peer, reading.revoked)):
            self._tunnels.on(Event.WITHDRAWN, now, revoked)
        for withdrawal in reading.withdrawals:
            self._tunnels.withdraw(now, withdrawal)

    def _settle(self, now: float) -> None:
        due, registered = self._common.due, self._registration
        is_new = registered.key != self._common.identity.data_key
        if is_new and registered.acknowledged is not None and (self._switch,) not in due:
            self._flows.secrets.switch()  # contacts use a new key from its acknowledgement on
            due.set((self._switch,), now + SWITCH_S)
        while self._tunnels.busy:
            tunnel = next(iter(self._tunnels.busy))
            del self._tunnels.busy[tunnel]
            todo = tunnel.take_todo()
            self._reach(now, tunnel, todo)
            if Phase.UP in todo:
                self._lookups.remember(tunnel.mapping)
            if tunnel.phase is Phase.CLOSED:
                self._lookups.unsubscribe(tunnel.mapping.key)
            # Answers go through the route to a lost session: it can't wait for the effects.
            is_lost = tunnel.phase is not Phase.UP and any(isinstance(one, Phase) for one in todo)
            for entry in [(Kind.ROUTE, one) for one in tunnel.mapping.prefixes] if is_lost else ():
                self._common.replies.lost += self._reconciler.change(entry, self._base.get(entry))
            self._reject(now, self._flows.send(now, tunnel), Refusal.UNREACHABLE)
        for prefix in self._tunnels.conflicting:
            self._lookups.ask(now, prefix, self._flows.new_id(now, DOUBT))
        self._tunnels.conflicting.clear()

    def _reach(self, now: float, tunnel: Tunnel, todo: set[Phase | Do]) -> None:
        """Send the lookups, probes and keepalives by which a tunnel finds its peer."""
        if Do.ASK in todo or Do.DOUBT in todo:
            self._ask(now, tunnel, doubt=Do.ASK not in todo)
        if untried := tunnel.path.take_untried():
            self._flows.greet(now, tunnel, self._flows.new_id(now, DOUBT), untried)
        if Do.WAKE in todo:
            self._common.effects.wake.append((Interface.DATA, tunnel.key))
        if Do.PROBE in todo:
            self._outside.doubt(now)

    def _reject(self, now: float, packets: Iterable[bytes], refusal: Refusal) -> None:
        for packet in packets:
            if len(self._told) == self._told.maxlen and now - self._told[0] < 1.0:
                self._counters["icmp_unreachable_rate_limited"] += 1
            elif answer := ip.error(packet, refusal):
                self._counters["icmp_unreachable_sent"] += 1
                self._common.replies.errors.append(answer)
                self._told.append(now)
