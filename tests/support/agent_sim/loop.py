"""Runs an agent's core on a simulated host, as ``wgmap_agent.host.loop`` does on a real one."""

import random
from typing import Any

from support.agent_sim.host import CONTROL_PORT, OVERLAY, READ_S, Host
from support.agent_sim.wireguard import Device
from support.agent_sim.world import WALL
from wgmap.addresses import host_prefix
from wgmap.wg.device import PeerConfig
from wgmap.wg.keys import PublicKey
from wgmap_agent.core import types
from wgmap_agent.core.agent import Agent
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Interface, Kind, PeerEntry, RouteEntry, Saved, State, StateChange

MTU = 1420


class Loop:
    """An agent, whose replies and effects are applied at once, in the order of their fields."""

    def __init__(self, host: Host, settings: Settings) -> None:
        host.saved = host.saved or Saved()
        rng = random.Random(host.world.rng.getrandbits(64))
        common = types.Common(host.identity(), settings, rng, WALL, host.saved, host.underlay)
        common.key_since = WALL + host.secret_at
        self.agent = Agent(common, host.secret, _base(host))

    def event(self, name: str, now: float, *values: Any) -> None:
        """Call the agent's method of this name."""
        getattr(self.agent, name)(now, *values)

    def execute(self, host: Host) -> None:
        """Send the replies, then apply the effects."""
        replies = self.agent.replies(host.world.now)
        for change in replies.lost:
            _apply(host, change)
        for endpoint, message in replies.early:
            host.early(endpoint, message())
        for packet in replies.deliver:
            host.deliver(packet)
        for datagram in replies.datagrams:
            host.datagram(*datagram)
        host.app.refused += len(replies.errors)
        effects = self.agent.effects(host.world.now)
        for change in effects.changes:
            _apply(host, change)
        for packet in effects.packets:
            host.inject(packet)
        for change in effects.routes:
            _apply(host, change)
        for name in effects.wake:
            _wake(_device(host, name[0]), name[1])
        host.saved = effects.save or host.saved
        for interface in effects.poll:
            state = _device(host, interface).read()
            host.event_after(READ_S, "on_device_dump", host.world.now, interface, state)

    def deadline(self) -> float:
        """Return when the agent's timer is due."""
        return self.agent.deadline()

    def status(self, now: float) -> types.Status:
        """Describe the agent."""
        return self.agent.status(now)


def _base(host: Host) -> State:
    """Return what always holds, as the agent's host part has it."""
    state: State = {(Kind.ROUTE, OVERLAY): RouteEntry(Interface.TUN, host.eid)}
    for interface in (Interface.TUN, Interface.DATA):
        state[Kind.LINK, interface] = MTU
        state[Kind.ADDRESS, (interface, host_prefix(host.eid))] = True
    state[Kind.DEVICE, Interface.CONTROL] = types.DeviceEntry(host.control_key, CONTROL_PORT)
    return state


def _device(host: Host, interface: Interface) -> Device:
    return host.control if interface is Interface.CONTROL else host.data


def _apply(host: Host, change: StateChange) -> None:
    host.world.note(f"{host.name} {_described(change)}")
    match change:
        case StateChange(Kind.PEER, (interface, key), old, new):
            assert isinstance(old, PeerEntry | None)
            assert isinstance(new, PeerEntry | None)
            _device(host, interface).configure(_peer(key, old, new))
        case StateChange(Kind.DEVICE, Interface() as interface, _, types.DeviceEntry(key, port)):
            device = _device(host, interface)
            device.port = port
            if key != device.key:
                device.switch(key)
        case StateChange(kind, name, _, None):
            del host.kernel[kind, name]
        case StateChange(kind, name, _, value):
            host.kernel[kind, name] = value


def _described(change: StateChange) -> str:
    match change:
        case StateChange(
            Kind.PEER, (interface, key), _, PeerEntry(endpoint, _, keepalive_s, reset)
        ):
            what = f"{endpoint} keepalive {keepalive_s} s, reset {reset}"
            return f"{interface} peer {str(key)[:4]}: {what}"
        case StateChange(Kind.PEER, (interface, key), _, None):
            return f"{interface} peer {str(key)[:4]}: removed"
        case _:
            return f"{change.kind} {change.name}: {change.new}"


def _peer(key: PublicKey, old: PeerEntry | None, new: PeerEntry | None) -> tuple[PeerConfig, ...]:
    """Return the request for a peer; the endpoint only where it is another one than we set last."""
    if new is None:
        return (PeerConfig(key, remove=True),)
    if old is None or old.reset != new.reset:
        remove = PeerConfig(key, remove=True)
        return remove, PeerConfig(key, new.endpoint, new.prefixes, new.keepalive_s)
    endpoint = new.endpoint if new.endpoint != old.endpoint else None
    return (PeerConfig(key, endpoint, new.prefixes, new.keepalive_s),)


def _wake(device: Device, key: PublicKey) -> None:
    """Set the device's own endpoint of a peer again, and send a keepalive."""
    peer = device.peers.get(key)
    if peer is not None:
        keepalive_s = peer.keepalive
        device.configure((PeerConfig(key, peer.endpoint, keepalive_s=0),))
        device.configure((PeerConfig(key, keepalive_s=25),))
        device.configure((PeerConfig(key, keepalive_s=keepalive_s),))
