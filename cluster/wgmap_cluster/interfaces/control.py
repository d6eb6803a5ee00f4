"""Keeps the peers of the control interface equal to the tables: enrolled peers, and invitations.

Three things start handshakes with agents, each by a reset of the peer where it was last. After a
reboot what agents send belongs to sessions that the server has lost; it knows their endpoints from
a file. A server that has moved is where no agent sends to. And WireGuard refuses an agent whose
wall clock went back until the peer is reset. An invitation is used by hosts with many clocks, so
its tunnels are reset after each of them.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from ipaddress import IPv6Address
from itertools import islice
from pathlib import Path

from wgmap import clock
from wgmap.addresses import Endpoint, IPNetwork, host_prefix, relay_address
from wgmap.wg.device import Device, DeviceConfig, DeviceError, DeviceState, Dump, PeerConfig
from wgmap.wg.keys import PublicKey
from wgmap_cluster import state_dir
from wgmap_cluster.interfaces.activity import SESSION_TIMEOUT_S, Activity
from wgmap_cluster.interfaces.setup import interface_index, run_with_device
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Invitation, Peer
from wgmap_cluster.stream.watch import follow

MAX_BATCH_PEERS = (
    500  # peers in one request: what one netlink message of the kernel backend carries
)
RESETS, RESETS_PAUSE_S = 50, 0.05  # resets in one request, and then a pause: a thousand a second
RESET_KEEPALIVE_S = 25  # from 0 to this sends at once; taken back at the next comparison
JOINED_S = 2.0  # after a host has joined: by then it has its answer
FULL_SYNC_INTERVAL_S = 60.0  # how often the device itself is compared with the table, ...
CHECK_S = 1.0  # ... and how often only whether it is still the same one
MAX_SAVED_BYTES = 64 << 20


class ControlPlan:
    """Decides what to change on the device; no I/O.

    The table may have a hundred thousand rows and change all the time, so only keys that may
    differ are looked at.
    """

    def __init__(self, relay: PublicKey | None = None) -> None:
        """``relay``: this server's control key where it relays (``relay_address``)."""
        self._relay = relay
        self._keys: dict[int | str, tuple[PublicKey, ...]] = {}  # by peer or invitation
        self._allowed: dict[PublicKey, tuple[IPNetwork, ...]] = {}  # of these keys
        self._invited: set[PublicKey] = set()  # those of invitations
        self._used: dict[str, float] = {}  # invitations: when a host joined
        self._differing: set[PublicKey] = set()
        self._resets: dict[PublicKey, Endpoint | None] = {}  # None: nobody is called
        self._activities: dict[PublicKey, Activity] = {}

    def change(self, row: Peer | Invitation, now: float = 0.0) -> None:
        """Take a row that was set."""
        self.remove(row.key)
        tunnels: dict[PublicKey, tuple[IPNetwork, ...]] = {}
        if isinstance(row, Invitation):
            if row.joined:
                self._used[row.id] = now
            for data, address in zip(row.keys, row.addresses, strict=True):
                tunnels[PublicKey(data)] = (host_prefix(IPv6Address(address)),)
            self._invited.update(tunnels)
        elif row.control_key and not row.revoked:  # plain LISP clients have no key
            control = IPv6Address(row.control_address)
            relayed = [relay_address(self._relay, control, row.instance)] if self._relay else []
            tunnels[PublicKey(row.control_key)] = tuple(map(host_prefix, (control, *relayed)))
        if tunnels:
            self._keys[row.key] = tuple(tunnels)
            self._allowed |= tunnels
            self._differing.update(tunnels)

    def remove(self, place: int | str) -> None:
        """Take note that a row is gone."""
        for key in self._keys.pop(place, ()):
            del self._allowed[key]
            self._invited.discard(key)
            self._differing.add(key)

    def replace(self, rows: Iterable[Peer | Invitation]) -> None:
        """Take the whole tables."""
        self._differing.update(self._allowed)
        self._keys, self._allowed, self._invited = {}, {}, set()
        for row in rows:
            self.change(row)

    def compare(self, state: DeviceState, saved: Mapping[PublicKey, Endpoint]) -> None:
        """Find what differs on the device itself; call peers that it lost, where they were last."""
        self._differing = state.peers.keys() - self._allowed.keys()
        for key, allowed in self._allowed.items():
            peer = state.peers.get(key)
            if peer is None and key in saved:
                self._resets[key] = saved[key]
            elif peer is None or peer.keepalive_s or not _are_same(peer.allowed_ips, allowed):
                self._differing.add(key)
            else:  # the same objects, which the next reading has again: compared fast
                self._allowed[key] = peer.allowed_ips

    def reset_silent(self, now: float, state: DeviceState) -> None:
        """Call peers that have been silent for 180 s, and again after twice as long each time."""
        activities, self._activities = self._activities, {}
        for key, peer in state.peers.items():
            if peer.endpoint is None:
                continue  # it never was anywhere
            if key in self._invited:
                self._resets[key] = None
                continue
            activity = self._activities[key] = activities.get(key) or Activity(now)
            activity.update(now, peer)
            if activity.must_reset(now, SESSION_TIMEOUT_S * 2**activity.resets):
                self._resets[key] = peer.endpoint

    def reset_used(self, now: float) -> None:
        """Have the tunnels by which hosts have joined forget them; nobody is called."""
        for name in [name for name, at in self._used.items() if now - at >= JOINED_S]:
            del self._used[name]
            self._resets.update(dict.fromkeys(self._keys.get(name, ())))

    def changes(self) -> tuple[PeerConfig, ...]:
        """Return the next changes, which count as made; ``compare`` finds those that were not.

        What has to go is first: a device may be full.
        """
        keys = list(
            islice(self._differing.difference(self._allowed) or self._differing, MAX_BATCH_PEERS)
        )
        self._differing.difference_update(keys)
        return tuple(
            PeerConfig(key, allowed_ips=self._allowed[key], keepalive_s=0)
            if key in self._allowed
            else PeerConfig(key, remove=True)
            for key in keys
        )

    def resets(self) -> tuple[PeerConfig, ...]:
        """Return changes that start the next handshakes, which count as made too."""
        found = []
        for key in list(islice(self._resets, RESETS)):
            endpoint = self._resets.pop(key)
            if allowed := self._allowed.get(key):  # it was not revoked meanwhile
                found += [
                    PeerConfig(key, remove=True),
                    PeerConfig(key, endpoint, allowed, RESET_KEEPALIVE_S),
                ]
        return tuple(found)

    def endpoints(
        self, state: DeviceState, saved: Mapping[PublicKey, Endpoint]
    ) -> dict[PublicKey, Endpoint]:
        """Return where the peers are, or were last: after a reboot the device knows few."""
        present = {key: peer.endpoint for key, peer in state.peers.items() if peer.endpoint}
        known = self._allowed.keys() - self._invited
        return {key: at for key, at in {**saved, **present}.items() if key in known}

    def count_reachable(self, dump: Dump, wall_now: float) -> int:
        """Count the enrolled peers with a handshake younger than 180 s; raises DeviceError."""
        keys = self._allowed.keys() - self._invited  # in one go: another thread may change them
        return sum(wall_now - dump.handshake_s(key) < SESSION_TIMEOUT_S for key in keys)


def _are_same(one: tuple[IPNetwork, ...], other: tuple[IPNetwork, ...]) -> bool:
    """Compare prefixes, of which a device keeps no order."""
    return one == other or set(one) == set(other)


class ControlPeers:
    """Follows the table; starts once that is to be trusted, for it removes what the table lacks."""

    def __init__(
        self,
        open_device: Callable[[], Awaitable[Device]],
        machine: Machine,
        saved: Path,
        relay: PublicKey | None = None,
    ) -> None:
        """Keep the endpoints in ``saved`` for after a reboot; ``relay``: see ControlPlan."""
        self._open, self._machine, self._path = open_device, machine, saved
        self._device: Device | None = None  # the last that was opened
        self._plan = ControlPlan(relay)
        self._changed = asyncio.Event()
        self._saved = load(saved)

    async def run(self) -> None:
        """Keep the device equal to the table until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow())
            await self._changed.wait()
            tasks.create_task(run_with_device(self._open, self._step))

    async def count_reachable(self) -> int | None:
        """Count the agents with a handshake younger than 180 s; None where that is not known."""
        if self._device is None:
            return None
        with suppress(DeviceError):
            dump = await self._device.dump()
            wall = time.clock_gettime(time.CLOCK_REALTIME)
            return await asyncio.to_thread(self._plan.count_reachable, dump, wall)
        return None

    async def _follow(self) -> None:
        async for change in follow(self._machine, Peer, Invitation):
            if change is None:
                state = self._machine.state
                self._plan.replace([*state.peers.values(), *state.invitations.values()])
            for row in change.rows if change else ():  # a peer's row never goes
                if isinstance(row, Peer | Invitation):
                    self._plan.change(row, clock.now())
                else:
                    self._plan.remove(row.key)
            self._changed.set()

    async def _step(self, device: Device) -> None:
        """Compare the device with the table, then follow the table for a minute."""
        self._device = device
        end, index = clock.now() + FULL_SYNC_INTERVAL_S, interface_index(device.name)
        state = await device.read()
        await asyncio.sleep(0)  # with 100,000 peers each of these takes a while
        self._plan.compare(state, self._saved)
        await asyncio.sleep(0)
        self._plan.reset_silent(clock.now(), state)
        await asyncio.to_thread(self._save, state)
        while clock.now() < end and interface_index(device.name) == index:
            self._changed.clear()
            self._plan.reset_used(clock.now())
            await self._apply(device)
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_S):
                    await self._changed.wait()

    async def _apply(self, device: Device) -> None:
        while True:
            while changes := self._plan.changes():
                await device.configure(DeviceConfig(peers=changes))
            if not (resets := self._plan.resets()):
                return
            await device.configure(DeviceConfig(peers=resets))
            await asyncio.sleep(RESETS_PAUSE_S)

    def _save(self, state: DeviceState) -> None:
        endpoints = self._plan.endpoints(state, self._saved)
        if endpoints != self._saved:
            text = "".join(f"{key} {endpoint}\n" for key, endpoint in endpoints.items())
            if state_dir.write(self._path, text):
                self._saved = endpoints


def load(path: Path) -> dict[PublicKey, Endpoint]:
    """Read saved endpoints. They are hints: what is missing or damaged is passed over."""
    found = {}
    with suppress(OSError), path.open("rb") as file:
        for line in file.read(MAX_SAVED_BYTES).decode("ascii", errors="replace").splitlines():
            key, _, endpoint = line.partition(" ")
            with suppress(ValueError):
                found[PublicKey.parse(key)] = Endpoint.parse(endpoint)
    return found
