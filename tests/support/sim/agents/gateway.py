"""Runs a gateway's core on a simulated member, as ``wgmap_agent.gateway.runner`` does."""

import random
from collections import Counter
from ipaddress import IPv6Address
from typing import TYPE_CHECKING

from support.sim.agents.device import GATEWAY_SECRET
from support.sim.agents.network import Datagram
from support.sim.agents.wireguard import Payload
from support.sim.agents.world import Timer
from wgmap.addresses import Endpoint, IPAddress
from wgmap.protocol.devices import GATEWAY_PORT
from wgmap_agent.core.control.retries import RetrySchedule
from wgmap_agent.core.schedule import Timers
from wgmap_agent.gateway.client import Query, ServerClient
from wgmap_agent.gateway.core import Effects, Gateway
from wgmap_agent.gateway.device_filter import BaseFilter
from wgmap_agent.gateway.pairs import Owner, Packet, Pairs
from wgmap_agent.gateway.runner import MIN_SCAN_INTERVAL_S, host_at
from wgmap_agent.gateway.settings import Settings
from wgmap_agent.gateway.table import FEEDER

if TYPE_CHECKING:
    from support.sim.agents.member import Member

FEEDER_ENDPOINT = Endpoint(FEEDER, 40_000)


class Runner:
    """One run of a gateway. Its effects take no time, and it outlives a reload of the agent."""

    def __init__(self, member: "Member", settings: Settings) -> None:
        self.settings = settings
        self._member = member
        self._world = member.world
        self._timer = Timer(member.world, self._on_timer)
        self._scan_timer = Timer(member.world, self._scan)
        rng = random.Random(member.world.rng.getrandbits(64))
        self.core = Gateway(GATEWAY_SECRET, self._schedule, self._make_filter, Counter(), rng)
        self.core.trust = member.agent.identity.trust
        self.core.bound = member.agent.device_bound

    def start(self) -> None:
        """Adopt the filter and the devices of a former run."""
        settings = self.settings
        self._filter.adopt(self._member.pairs, has_policy=self._member.agent.access.is_enforced)
        adopted = self._member.devices.dump().peers.values()
        self.core.start(
            self._world.now,
            settings.pools,
            adopted,
            is_holder=settings.is_holder,
            terms=self._member.terms,
            locks=self._member.locks,
        )
        self._scan_timer.start(MIN_SCAN_INTERVAL_S)
        self._flush()

    def stop(self) -> None:
        self._timer.cancel()
        self._scan_timer.cancel()

    def follow(self, settings: Settings) -> None:
        """Apply changed gateway settings that need no restart."""
        has_regained = settings.regains > self.settings.regains
        self.settings = settings
        self.core.bound = self._member.agent.device_bound
        self.core.set_role(self._world.now, is_holder=settings.is_holder, has_regained=has_regained)
        self.follow_servers([])

    def follow_servers(self, openers: list[IPv6Address]) -> None:
        self.core.client.feed.follow_servers(self._world.now)
        for server in openers:
            self._member.track(server, GATEWAY_PORT)
        self._flush()

    def _schedule(self) -> RetrySchedule:
        return self._member.agent.schedule

    def _make_filter(self, client: ServerClient, timers: Timers) -> "Filter":
        self._pairs = Pairs(client, timers, Counter(), self.settings.overlay, self._host_at)
        self._filter = Filter(self._member, self._pairs)
        return self._filter

    def _host_at(self, address: IPAddress) -> Owner:
        return host_at(address, self.settings, self._member.agent.mapping_at)

    # Events

    def on_initiation(self, datagram: Datagram) -> None:
        address = datagram.destination.address
        self.core.on_initiation(self._world.now, datagram.content, datagram.source, address)
        self._flush()

    def ask(self, query: Query) -> None:
        self.core.client.ask(self._world.now, query, lambda *_: None)
        self._flush()

    def on_control_datagram(self, server: IPv6Address, datagram: bytes) -> None:
        self.core.client.on_datagram(self._world.now, server, datagram)
        self._flush()

    def on_packet(self, packet: Packet) -> None:
        """Handle the copy of a packet whose pair of addresses the gateway's filter lacks."""
        self._pairs.on_packet(self._world.now, packet)
        self._flush()

    def _on_timer(self) -> None:
        while self.core.timers.run_next(self._world.now):
            pass
        self._flush()

    def _scan(self) -> None:
        now = self._world.now
        self.core.on_dump(now, now, self._member.devices.dump().peers)
        self._scan_timer.start(MIN_SCAN_INTERVAL_S)
        self._flush()

    # Effects

    def _flush(self) -> None:
        member = self._member
        self._filter.apply()
        for server, datagram in self.core.client.take_datagrams():
            payload = Payload(member.control_address, server, datagram, "gateway", GATEWAY_PORT)
            member.track(server, GATEWAY_PORT)
            member.control.send(payload)
        self._apply(self.core.take_effects())
        self._timer.set(self.core.timers.deadline())

    def _apply(self, effects: Effects) -> None:
        member = self._member
        if effects.expires_sessions:
            member.devices.configure(*effects.endpoints)
            member.devices.set_key(GATEWAY_SECRET.public)
        member.devices.configure(*effects.peers)
        locks = (member.locks | effects.locks).items()
        member.locks = {prefix: until for prefix, until in locks if until is not None}
        if effects.terms is not None:
            member.terms = effects.terms
        for arrival in effects.arrivals:
            member.show_initiation(arrival.initiation.message, arrival.source)
            self.core.on_initiation(self._world.now, arrival.initiation.message, *arrival[1:])
        for initiation in effects.feeds:
            member.show_initiation(initiation, FEEDER_ENDPOINT)


class Filter(BaseFilter):
    """A ``DeviceFilter`` that copies the output of ``Pairs`` to a member, and never fails."""

    def __init__(self, member: "Member", pairs: Pairs) -> None:
        super().__init__(pairs)
        self._member = member

    def is_ready(self) -> bool:
        return True

    def apply(self) -> None:
        """Write the changed address pairs to the filter, and then resend their packets."""
        member = self._member
        output = self._pairs.take_output()
        if not self._is_current:
            member.pairs = dict(self._pairs.grants) if self._has_policy else None
            self._is_current = True
        if member.pairs is None:
            return
        for pair in sorted(output.changed):
            grants = self._pairs.grants.get(pair)
            member.world.log(member.name, "sets", pair, "to", grants)
            if grants is None:
                member.pairs.pop(pair, None)
            else:
                member.pairs[pair] = grants
        for packet in output.packets:
            send = member.on_device_packet if packet.is_from_device else member.route
            member.world.after(0.0, send, packet.data)
