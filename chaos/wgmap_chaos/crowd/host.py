"""One simulated host: the messages that an agent sends to the map servers, and when. No I/O.

A ``Host`` does for the agent's ``components`` what ``Agent`` and the host layer do in a real one.
After each input it dispatches their events, and passes their output to an ``Interface``.
``tests/sim/test_simulated_host.py`` compares it with whole agents.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address
from typing import Protocol, TypeAlias

from wgmap import __version__
from wgmap.addresses import Endpoint, IPAddress, host_prefix
from wgmap.identifiers import TenantId
from wgmap.lisp.messages import MapNotify, MapReply
from wgmap.lisp.records import DEFAULT_PORT
from wgmap.protocol import assignments, checks, nat_probe, parts
from wgmap_agent.core import types
from wgmap_agent.core.control.checks import Checked
from wgmap_agent.core.control.discovery import EndpointsDiscovered
from wgmap_agent.core.control.lookups import LookupFinished
from wgmap_agent.core.control.map_requests import RequestEncoder
from wgmap_agent.core.control.records import is_confirmed
from wgmap_agent.core.control.servers import Server, Servers
from wgmap_agent.core.control.subscriptions import MappingExpired
from wgmap_agent.core.events import CoreEvent
from wgmap_agent.core.nonces import Purpose, purpose_of
from wgmap_chaos.crowd.components import Components
from wgmap_chaos.crowd.dumps import Dumps
from wgmap_chaos.crowd.environment import Environment
from wgmap_chaos.crowd.events import Acknowledgement, Answer, Notification, number_in
from wgmap_chaos.crowd.identity import EndpointKind, Identity
from wgmap_chaos.crowd.peers import ActivePeers
from wgmap_chaos.crowd.queries import Queries

TTL_MINUTES = 60
# Extending its mappings is half of a host's work for a check, and changes no message until their
# TTL ends. So a host does that only after a random part of the TTL, within these bounds.
EXTEND_AFTER = (0.25, 0.75)
MAX_PORT = 65_535
FIRST_PRIVATE_ADDRESS = IPv4Address("192.168.1.2")  # Each underlay address has another behind it.

OnAcknowledged: TypeAlias = Callable[[Acknowledgement], None]


class Interface(Protocol):
    """A host's control tunnels and its data port. It calls the host's methods for input."""

    def configure(self, now: float, servers: Servers, /) -> None:
        """Add and remove tunnels to match the servers; reset those with a new ``resets``."""

    def send(self, now: float, server: IPv6Address, datagram: bytes, /) -> None:
        """Send a datagram to the LISP port of a server, through its tunnel."""

    def send_outside(self, destination: Endpoint, datagram: bytes) -> None:
        """Send a NAT probe or the query of a search."""

    def wake(self, now: float, /) -> None:
        """Send a keepalive through each tunnel, from the host's present address."""

    def close(self) -> None:
        """End all sessions, and send nothing until the next ``configure``."""


class Host:
    """A simulated host. Its methods take the current time, and most need the host to be running.

    Attributes:
        number: Of its last registration. Each ``start``, ``move`` and ``register`` takes the next.
        address: Its present underlay address.
        active_s: The host's own value of ``Environment.active_s``.
        is_deaf: Whether it forgets each notification about a peer, after acknowledging it.
            Only such a host notes the time of every check that confirms a mapping.
    """

    def __init__(
        self,
        environment: Environment,
        identity: Identity,
        connect: Callable[["Host"], Interface],
    ) -> None:
        """Create a host that does not run yet. ``connect`` makes its interface."""
        self.identity = identity
        self.number = 0
        self.address = identity.underlay[0]
        self.active_s = environment.active_s
        self.is_deaf = False
        self.is_running = False
        self._environment = environment
        self._extend_after_s = 60 * TTL_MINUTES * environment.rng.uniform(*EXTEND_AFTER)
        self._saved = types.Saved()
        self._waiting: list[tuple[int, OnAcknowledged]] = []  # with the numbers that they await
        self._prepare_run()
        self._interface = connect(self)

    def _prepare_run(self) -> None:
        """Create the state that an agent keeps only in memory. A mass start has no time for it."""
        environment = self._environment
        identity = self.identity
        self._configuration = types.Identity(
            identity.tenant,
            tuple(map(host_prefix, identity.eids)),
            environment.overlay,
            identity.control_address,
            identity.data_key,
            DEFAULT_PORT,
            environment.servers,
            TTL_MINUTES,
            cluster_key=environment.cluster_key,
        )
        self._core = Components(environment, self._configuration, self._saved)
        self._peers = ActivePeers(self._core.context.timers, self._core.subscriptions)
        self._queries = Queries(environment, identity, self._core)
        self._dumps = Dumps(environment, self._core)
        self._reported_digest = b""

    # ----------------------------------------------------------------------------------- state

    @property
    def is_settled(self) -> bool:
        """Whether the host is registered, has the list of servers, and its report is recorded."""
        core = self._core
        is_registered = core.registration.acknowledged is not None and not self._waiting
        has_list = core.subscriptions.are_held_at(core.servers.all)
        return is_registered and has_list and not core.reports.is_pending

    @property
    def active_peers(self) -> int:
        """The number of peers to which the host keeps subscriptions."""
        return len(self._peers)

    @property
    def incarnations(self) -> dict[str, bytes]:
        """The run of each server's responder that the host has last heard of, by server name."""
        name_of = self._environment.name_of
        return {name_of(server.info): server.incarnation for server in self._core.servers.all}

    def mapping_of(self, peer: Identity) -> types.Mapping | None:
        """Return the mapping that the host holds of another, if that is an active peer."""
        return self._peers.mapping_at(host_prefix(peer.eids[0]))

    def is_subscribed_at(self, live: Mapping[str, bytes]) -> bool:
        """Return whether the list of servers and each active peer have a subscription.

        ``live`` has the servers at which they count, as in ``incarnations``. A subscription at an
        earlier run of a responder does not count.
        """
        name_of = self._environment.name_of
        servers = self._core.servers.all
        current = [each for each in servers if each.incarnation == live.get(name_of(each.info))]
        return self._core.subscriptions.are_held_at(current)

    # -------------------------------------------------------------------------- what a test does

    def start(self, now: float, done: OnAcknowledged | None = None) -> None:
        """Start the agent as after a power-on of its host. ``done`` gets the acknowledgement."""
        self.stop(now)
        self.is_running = True
        self._core.subscriptions.start(now)
        self._dumps.dump(now)
        self._report(now)
        self._take_number(done)
        self._discover(now)
        self._on_timer(now)  # New components set their first timers to the time 0.

    def stop(self, now: float) -> None:
        """Switch the host off. Its lookups end unanswered, and it keeps what an agent saves."""
        if not self.is_running:
            return
        self.is_running = False
        self._environment.timers.cancel(self._on_timer)
        self._interface.close()
        self._waiting.clear()
        self._queries.give_up(now)
        self._prepare_run()

    def move(self, now: float, done: OnAcknowledged | None = None) -> None:
        """Roam to the host's next underlay address, register it, and check the active peers."""
        underlay = self.identity.underlay
        self.address = underlay[(underlay.index(self.address) + 1) % len(underlay)]
        self._take_number(done)
        self._interface.wake(now)
        self._discover(now)
        self._core.subscriptions.on_move(now)
        self._flush(now)

    def register(
        self, now: float, done: OnAcknowledged | None = None, *, only: str | None = None
    ) -> None:
        """Register under a new nonce, which costs a log entry, and repeat that until it is stored.

        The mapping stays the same, unless the host is NUMBERED. With the name of ``only`` one
        server, no other gets a copy, unless the cluster has removed that one.
        Raises KeyError if no server of that name is configured.
        """
        registration = self._core.registration
        self._take_number(done, only)
        registration.register_again(now)
        self._register_now(now)
        self._flush(now)

    def renew(
        self, now: float, done: OnAcknowledged | None = None, *, only: str | None = None
    ) -> None:
        """Send the present registration now, and repeat it. ``only`` is as in ``register``."""
        self._await_acknowledgement(done, only)
        self._register_now(now)
        self._flush(now)

    def look_up(
        self,
        now: float,
        eid: IPAddress,
        purpose: Purpose = Purpose.REFRESH,
        done: Callable[[Answer], None] | None = None,
        *,
        only: str | None = None,
        tenant: TenantId | None = None,
    ) -> int:
        """Start a lookup, which ends within about ``Settings.lookup_timeout_s``; return its nonce.

        Args:
            now: The current time.
            eid: Any address, also the host's own.
            purpose: REFRESH is a plain lookup. With CONTACT the peer is notified, and each becomes
                the other's active peer. REVALIDATE is a linearizable read; the peer is notified.
            done: Gets the answer, also after a timeout.
            only: The name of the one server to ask. One that the cluster has removed is silent.
                Raises KeyError if no server of that name is configured.
            tenant: The tenant in which to ask, if that is not the host's own.
        """
        encoder = self._core.servers.encoder
        if tenant is not None and tenant != self.identity.tenant:
            encoder = RequestEncoder(replace(self._configuration, tenant=tenant))
        nonce = self._environment.nonces.issue(now, purpose)
        server = None if only is None else self._environment.address_of(only)
        self._queries.start(now, host_prefix(eid), nonce, encoder, server, done)
        self._flush(now)
        return nonce

    def check(self, now: float) -> None:
        """Check the active peers at every server now, also at those that seem unresponsive."""
        for server in self._core.servers.all:
            self._core.checks.check(now, server)
        self._flush(now)

    def on_servers_configured(self, now: float) -> None:
        """Use the servers that the environment has now. Tunnels to unchanged ones stay."""
        self._core.servers.configure(self._environment.servers)
        if self.is_running:
            self._flush(now)

    def spread_timers(self, now: float) -> None:
        """Bring the checks to a random phase, as in a fleet that has run for long."""
        turn_s = self._environment.settings.renew_s / len(self._core.servers.all)
        wait_s = self._environment.rng.uniform(0, 0.9 * turn_s)
        self._core.context.timers.call_at(now + wait_s, self._core.checks.turn)
        self._flush(now)

    def skip_outage(self, now: float, done: OnAcknowledged | None = None) -> None:
        """Take the state that an agent has after ten minutes without a server."""
        self._await_acknowledgement(done, None)
        self._core.skip_outage(now)
        self._flush(now)

    # ------------------------------------------------------------------- input of the interface

    def on_tunnel_datagram(self, now: float, source: IPv6Address, datagram: bytes) -> None:
        """Handle a datagram from a server's LISP port, or b"" for any other packet in a tunnel."""
        server = self._core.servers.at(source)
        if server is None:
            return
        if datagram and (message := self._environment.reassembly.add(datagram, (self, source))):
            self._on_message(now, server, message)
        self._dumps.on_activity(now, server, is_handshake=False)
        self._flush(now)

    def on_handshake(self, now: float, source: IPv6Address) -> None:
        """Handle a new session of the tunnel to a server."""
        if server := self._core.servers.at(source):
            self._dumps.on_activity(now, server, is_handshake=True)
            self._flush(now)

    def on_outside_answer(self, now: float, datagram: bytes) -> None:
        """Handle a server's answer to a NAT probe or to a search."""
        if datagram[0] == nat_probe.ANSWER:
            self._core.discovery.on_answer(now, datagram)
        else:
            self._core.search.on_answer(now, datagram)
        self._flush(now)

    def _on_message(self, now: float, server: Server, data: bytes) -> None:
        core = self._core
        source = server.info.control_address
        name = self._environment.name_of(server.info)
        self._environment.observer.on_message(self.identity, name, data)
        if data.startswith(assignments.MESSAGE):
            if decoded := core.servers.received_assignment(now, source, data):
                core.reports.on_message(now, *decoded)
            return
        if data.startswith(checks.MESSAGE):
            core.checks.on_answer(now, source, data)
            return
        received = core.servers.received(now, source, data)
        if received is None:
            return
        self._dispatch(now)  # A restarted server has lost the subscriptions before this message.
        _, message = received
        if isinstance(message, MapReply):
            if not self._queries.on_reply(now, server, message):
                core.lookups.on_reply(now, server, message)
        elif core.registration.on_map_notify(now, message):
            self._on_registration_answered(now, name, message)
        elif message.records and not core.subscriptions.on_notify(now, server, message.records):
            if self.is_deaf:
                return
            update = core.records.read(now, message.records)
            self._peers.apply(now, update, server, self._active_s_after(message.nonce))
            notification = Notification(now, name, message.nonce, message.records)
            self._environment.observer.on_notification(self.identity, notification)

    # ----------------------------------------------------------------------------- registration

    def _take_number(self, done: OnAcknowledged | None, only: str | None = None) -> None:
        self.number += 1
        if self.identity.endpoint_kind is EndpointKind.NUMBERED:
            assert self.number <= MAX_PORT, "a port has 16 bits"
            self._core.registration.port = self.number
        self._await_acknowledgement(done, only)

    def _await_acknowledgement(self, done: OnAcknowledged | None, only: str | None) -> None:
        server = None if only is None else self._environment.address_of(only)
        self._core.registration.only = server
        if done is not None:
            self._waiting.append((self.number, done))

    def _discover(self, now: float) -> None:
        own = self.address
        if self.identity.endpoint_kind is EndpointKind.BEHIND_NAT:
            own = FIRST_PRIVATE_ADDRESS + self.identity.underlay.index(self.address)
        self._core.attachment.underlay = (own,)
        if self.identity.endpoint_kind.is_probed:
            self._core.discovery.on_move(now)
        else:
            self._core.context.events.append(EndpointsDiscovered())

    def _register_now(self, now: float) -> None:
        """Skip the 5 ms in which an agent sets its tunnels' sources: they are no server's time."""
        self._core.context.timers.hasten(now, self._core.registration.send)

    def _on_registration_answered(self, now: float, server: str, notify: MapNotify) -> None:
        number = self._stored_number(notify)
        if not number:
            return
        acknowledgement = Acknowledgement(now, server, number)
        if number == self.number:
            self._core.registration.only = None
        answered = [done for awaited, done in self._waiting if awaited <= number]
        self._waiting = [(awaited, done) for awaited, done in self._waiting if awaited > number]
        self._environment.observer.on_acknowledgement(self.identity, acknowledgement)
        for done in answered:
            done(acknowledgement)

    def _stored_number(self, notify: MapNotify) -> int:
        """Return the number of the registration that an answer shows as stored; 0 if unknown."""
        if self.identity.endpoint_kind is EndpointKind.NUMBERED:
            return number_in(notify.records)
        core = self._core
        if core.registration.acknowledged is None or core.discovery.is_discovering:
            return 0
        # The servers leave out an endpoint that the host has not proven yet.
        locators = (locator for record in notify.records for locator in record.locators)
        return self.number if any(each.address == self.address for each in locators) else 0

    def _report(self, now: float) -> None:
        digest = self._reported_digest
        report = assignments.Report(0, __version__, (), digest, "", self.identity.tenant)
        self._core.reports.set(now, report)

    # ----------------------------------------------------------------------- events and output

    def _active_s_after(self, nonce: int) -> float:
        return self.active_s if purpose_of(nonce) is Purpose.CONTACT else 0.0

    def _dispatch(self, now: float) -> None:
        events = self._core.context.events
        while events:
            self._on_event(now, events.popleft())

    def _on_event(self, now: float, event: CoreEvent) -> None:
        match event:
            case LookupFinished(lookup, update):
                self._peers.apply(now, update, lookup.server, self._active_s_after(lookup.nonce))
                # A lookup in another tenant has no refusal, because its records are rejected.
                if update.refusal and is_confirmed(lookup.records):
                    self._peers.on_unknown_prefix(now, lookup.prefix)
                self._queries.finish(now, lookup.nonce, lookup.server, lookup.records)
            case Checked() as checked:
                self._peers.on_checked(now, checked, 0.0 if self.is_deaf else self._extend_after_s)
            case MappingExpired(key):
                self._peers.on_expired(now, key)
            case EndpointsDiscovered():
                self._core.registration.on_endpoints_discovered(now)
                self._register_now(now)
            case _:
                self._core.dispatch(now, event)

    def _on_timer(self, now: float) -> None:
        while self._core.timers.run_next(now):
            self._dispatch(now)
        self._flush(now)

    def _flush(self, now: float) -> None:
        """Dispatch the events, and carry out what they ask for.

        Overdue timers are left to ``_on_timer``, which the crowd calls only when it has read all
        datagrams. Otherwise a crowd that has fallen behind would repeat requests whose answers wait
        in its own socket, get more answers for that, and never catch up.
        """
        assert self.is_running, f"{self.identity.name} is switched off"
        context = self._core.context
        self._apply_assignments(now)
        self._dispatch(now)
        while self._core.timers.run_immediate(now):
            self._dispatch(now)
        self._environment.timers.call_at(context.timers.deadline(), self._on_timer)
        self._interface.configure(now, self._core.servers)
        if context.effects.wake:
            context.effects.wake.clear()
            self._interface.wake(now)
        replies = context.replies
        context.replies = types.Replies()
        for _, destination, probe in replies.probes:
            self._interface.send_outside(destination, probe)
        for server, message in replies.datagrams:
            context.counters["messages"] += 1
            for datagram in parts.split(message):
                self._interface.send(now, server, datagram)

    def _apply_assignments(self, now: float) -> None:
        """Accept whatever the servers assign, and report that."""
        answers = self._core.context.effects.answers
        while answers:
            answer = answers.pop()
            if not answer.is_recorded and answer.assignment.digest() != self._reported_digest:
                self._reported_digest = answer.assignment.digest()
                self._report(now)
