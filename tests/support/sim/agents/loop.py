"""Runs an agent's core on a simulated host, as ``wgmap_agent.host.loop`` does on a real one."""

import random
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from ipaddress import IPv6Address
from typing import TYPE_CHECKING, TypeVarTuple

from support.sim.agents import kernel
from support.sim.agents.tls import TlsLinks
from support.sim.agents.wireguard import WireGuardInterface
from support.sim.agents.world import EPOCH, Timer
from wgmap.internet import DEFAULT_ROUTES
from wgmap.protocol.assignments import ReportAnswer
from wgmap.protocol.parts import Reassembly
from wgmap.wg.interface import InterfaceState, PeerConfig
from wgmap.wg.keys import NO_PRESHARED_KEY, PublicKey
from wgmap_agent.assignment.assignments import Assignments
from wgmap_agent.assignment.membership import Role
from wgmap_agent.core.agent import Agent
from wgmap_agent.core.context import Context
from wgmap_agent.core.fair_queues import Message, ServerQueues
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.types import (
    Effects,
    Interface,
    InterfaceEntry,
    Kind,
    PeerEntry,
    Replies,
    StateChange,
)

if TYPE_CHECKING:
    from support.sim.agents.host import Host

Arguments = TypeVarTuple("Arguments")
SOCKET_DATAGRAMS = 6000  # that fit into the buffer of the socket for the servers
WAKE_KEEPALIVE_S = 25  # Any value works: switching keepalives on makes WireGuard send one at once.


class Loop:
    """One run of an agent. Its replies and effects take no time."""

    def __init__(self, host: "Host", assignments: Assignments, problems: Problems) -> None:
        self._host = host
        self._assignments = assignments
        self._config = assignments.config
        self._role: Role | None = None
        self._problems = problems
        self._world = host.world
        self._interfaces = {Interface.DATA: host.data, Interface.CONTROL: host.control}
        self._timer = Timer(host.world, self._on_timer)
        self._is_running = True
        self._tls_links = TlsLinks(host)
        self._epoch = EPOCH + host.clock_offset_s
        identity = replace(host.identity(), trust=assignments.trust)
        base = kernel.base_state(identity.overlay[0], host.eid)
        for prefix in DEFAULT_ROUTES if identity.exit_node else ():
            base[Kind.ROUTE, prefix] = base[Kind.ROUTE, identity.overlay[0]]
        base[Kind.WIREGUARD, Interface.CONTROL] = InterfaceEntry(
            host.control.key, host.control_port
        )
        self._base = base
        rng = random.Random(host.world.rng.getrandbits(64))
        context = Context(host.settings, rng, self._epoch, problems, host.last_run_at)
        self._reassembly = Reassembly(context.counters)
        self._socket = deque[tuple[IPv6Address, bytes]]()
        self._unread = ServerQueues(context.counters)
        self._is_busy = False  # with a server's message
        # The core changes its ``Saved`` in place, but only ``Effects.save`` reaches the disk.
        self._saved = replace(host.saved)
        self.agent = Agent(context, identity, host.data_secret, self._saved, base)
        self.agent.set_exit_versions(frozenset([4] if identity.is_exit else []))

    def start(self) -> None:
        host = self._host
        dumps = {interface: wireguard.dump() for interface, wireguard in self._interfaces.items()}
        key_since = self._epoch + host.data_secret_written_at
        self.call(self.agent.start, dict(host.kernel.state), dumps, host.addresses, key_since)
        if self.agent.identity.group is not None:
            host.set_group_address(has_address=host.has_group_address)
        if host.reports:
            self.call(self.agent.report, self._assignments.report)

    def stop(self) -> None:
        self._is_running = False
        self._tls_links.update(frozenset())

    def call(self, method: Callable[[float, *Arguments], object], *arguments: *Arguments) -> None:
        """Call a method of the agent with the current time, and carry out the agent's output."""
        if self._is_running:
            method(self._world.now, *arguments)
            self._flush()
            self._host.check_invariants()

    def on_control_datagram(self, server: IPv6Address, datagram: bytes) -> None:
        if len(self._socket) < SOCKET_DATAGRAMS:
            self._socket.append((server, datagram))
        if not self._is_busy:
            self._read_server_message()

    def _receive(self) -> Message | None:
        if not self._socket:
            raise BlockingIOError
        server, datagram = self._socket.popleft()
        data = self._reassembly.add(datagram, server)
        return None if data is None else Message(server, data)

    def _read_server_message(self) -> None:
        arrived = self._unread.read_ahead(self._receive)
        if not self._host.server_byte_cost_s:
            for each in arrived:
                self.call(self.agent.on_server_message, *each)
            return
        for each in arrived:
            self._unread.add(self._world.now, each)
        cost_s = 0.0
        if message := self._unread.take(self._world.now):
            self.call(self.agent.on_server_message, *message)
            cost_s = len(message.data) * self._host.server_byte_cost_s
        self._is_busy = bool(message or self._socket)
        if self._is_busy:
            self._world.after(cost_s, self._read_server_message)

    def _call_periodic(
        self, method: Callable[[float, *Arguments], object], *arguments: *Arguments
    ) -> None:
        """Like ``call``, for timers and dumps. Most change nothing, and checks are expensive."""
        if self._is_running:
            method(self._world.now, *arguments)
            if self._flush():
                self._host.check_invariants()

    def _on_timer(self) -> None:
        self._call_periodic(self.agent.on_timer)

    def _flush(self) -> bool:
        """Send the replies and apply the effects; return whether they changed the host."""
        replies = self.agent.take_replies(self._world.now)
        self._send(replies)
        effects = self.agent.take_effects(self._world.now)
        self._apply(effects)
        if effects.listen_port is not None:
            self._world.after(0.0, self.call, self._use_control_port, effects.listen_port)
        self._tell_role()
        self._timer.set(self.agent.deadline())
        return bool(replies.lost or effects.changes or effects.elements)

    def _tell_role(self) -> None:
        identity = self.agent.identity
        regains = self.agent.attachment.regains
        role = Role(self._config, identity.group, self._saved.is_holder, identity.is_exit, regains)
        if role != self._role:
            self._role = role
            self._host.on_role(role)

    def _send(self, replies: Replies) -> None:
        host = self._host
        for change in replies.lost:
            self._apply_change(change)
        for endpoint, message in replies.early:
            host.send_from_data_port(endpoint, message())
        for address, endpoint, probe in replies.probes:
            host.send_from_data_port(endpoint, probe, address)
        if replies.trial_probes:
            host.send_trial_probes(replies.trial_probes)
        for packet in replies.deliver:
            self._world.after(0.0, host.deliver, packet)
        for address, datagram in replies.datagrams:
            host.send_lisp(address, datagram)
        for address, datagram in self.agent.names.take_datagrams():
            host.send_dns(address, datagram)
        for address in replies.openers:
            host.track(address)
        if replies.openers or replies.has_server_news:
            host.on_servers(replies.openers)
        host.app.errors += len(replies.errors)

    def _apply(self, effects: Effects) -> None:
        host = self._host
        self._tls_links.update(effects.tls_links)
        for change in effects.changes:
            self._apply_change(change)
        for packet in effects.packets:
            host.send_through_tunnel(packet)
        for change in effects.elements:
            self._apply_change(change)
        for endpoint, sync in effects.syncs:
            host.send_from_data_port(endpoint, sync)
        for interface, key in effects.wake:
            _wake(self._interfaces[interface], key)
        for answer in effects.answers:
            self._world.after(0.0, self.call, self._on_answer, answer)
        if effects.save is not None:
            host.saved = effects.save
        for interface in effects.poll:
            if host.dump_wait_s:
                self._world.after(host.dump_wait_s, self._dump, self._world.now, interface)
            else:
                self._dump(self._world.now, interface)

    def _use_control_port(self, now: float, port: int) -> None:
        self._base[Kind.WIREGUARD, Interface.CONTROL] = InterfaceEntry(self._host.control.key, port)
        self.agent.on_kernel_state(now, {}, frozenset())  # A scan has all entries compared.

    def _on_answer(self, now: float, answer: ReportAnswer) -> None:
        outcome = self._assignments.on_answer(
            now, answer, self.agent, local=(), may_be_exit=self._saved.is_exit
        )
        if outcome and outcome.credentials:
            self._host.credentials = outcome.credentials
        if outcome and outcome.identity:
            self._host.prefixes = self._assignments.config.agent.prefixes
        if outcome and outcome.needs_reload:
            self._world.after(0.0, self._reload)

    def _reload(self) -> None:
        if self._is_running:
            self._host.saved = replace(self._saved)
            self._host.reload(self._assignments, self._problems)

    def _dump(self, requested_at: float, interface: Interface) -> None:
        state = self._interfaces[interface].dump()
        self._world.after(self._host.dump_age_s, self._on_dump, requested_at, interface, state)

    def _on_dump(self, requested_at: float, interface: Interface, state: InterfaceState) -> None:
        self._call_periodic(self.agent.on_interface_dump, requested_at, interface, state)

    def _apply_change(self, change: StateChange) -> None:
        self._world.log(self._host.name, "sets", change.kind, change.name, "to", change.new)
        match change:
            case StateChange(Kind.PEER, (interface, key), old, new):
                assert isinstance(old, PeerEntry | None)
                assert isinstance(new, PeerEntry | None)
                self._interfaces[interface].configure(*_peer_configs(key, old, new))
            case StateChange(Kind.WIREGUARD, interface, _, InterfaceEntry(key, port, fwmark)):
                wireguard = self._interfaces[interface]
                wireguard.port = port
                wireguard.fwmark = fwmark
                if key != wireguard.key:
                    wireguard.set_key(key)
            case _:
                self._host.kernel.apply(change)


def _peer_configs(key: PublicKey, old: PeerEntry | None, new: PeerEntry | None) -> list[PeerConfig]:
    """Translate the change of a peer. The endpoint is set only if the core has changed it."""
    remove = PeerConfig(key, remove=True)
    if new is None:
        return [remove]
    secret = new.preshared_key or NO_PRESHARED_KEY
    config = PeerConfig(key, new.endpoint, new.prefixes, new.keepalive_s, preshared_key=secret)
    if old is None:
        return [config]
    if old.reset != new.reset:
        return [remove, config]
    return [config if new.endpoint != old.endpoint else replace(config, endpoint=None)]


def _wake(wireguard: WireGuardInterface, key: PublicKey) -> None:
    """Set a peer's endpoint again, and send it a keepalive."""
    if peer := wireguard.peers.get(key):
        wireguard.configure(
            PeerConfig(key, peer.endpoint, keepalive_s=0),
            PeerConfig(key, keepalive_s=WAKE_KEEPALIVE_S),
            PeerConfig(key, keepalive_s=peer.keepalive_s),
        )
