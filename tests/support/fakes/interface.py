"""An in-memory WireGuard interface that keeps peers as a real one does, and can fail on demand."""

import asyncio
import errno
from collections.abc import Awaitable, Iterator
from dataclasses import replace
from typing import Any, Self

from wgmap.wg import packed
from wgmap.wg.interface import (
    Dump,
    InterfaceConfig,
    InterfaceState,
    PackedPeers,
    PeerConfig,
    PeerState,
    WireGuardError,
)
from wgmap.wg.keys import NO_PRESHARED_KEY, PublicKey


class StateDump:
    """A dump that is backed by an InterfaceState."""

    is_complete = True

    def __init__(self, state: InterfaceState) -> None:
        self._peers = state.peers

    def peer(self, key: PublicKey) -> PeerState | None:
        """Return a peer's state, or None."""
        return self._peers.get(key)

    def packed_peers(self) -> Iterator[PackedPeers]:
        return (PackedPeers(*zip(pack_peer(peer))) for peer in self._peers.values())


def pack_peer(peer: PeerState) -> tuple[Any, ...]:
    """Return a peer's row of ``PackedPeers``."""
    endpoint = packed.pack_endpoint(peer.endpoint) if peer.endpoint else b""
    allowed_ips = packed.pack_prefixes(peer.allowed_ips)
    handshake_s = int(peer.last_handshake or 0)
    return peer.key, handshake_s, peer.rx_bytes, peer.keepalive_s, endpoint, allowed_ips


class MemoryInterface:
    """A fake interface: it applies differences, and each prefix belongs to one peer."""

    def __init__(self, name: str = "wg") -> None:
        self.name = name
        self.peers = dict[bytes, PeerState]()
        self.log: list[InterfaceConfig] = []
        self.reads = 0
        self.slow = False
        self.read_s = 0.0
        self.refuses: int | None = None  # an errno

    async def open(self) -> Self:
        """Return this interface, reopening it if it was closed."""
        if self.refuses == errno.EBADF:
            self.refuses = None
        return self

    def begin(self, config: InterfaceConfig) -> Awaitable[None] | None:
        """Apply a configuration change at once, or with ``slow`` return an awaitable that does."""
        if self.slow:
            return self.configure(config)
        self._configure(config)
        return None

    async def configure(self, config: InterfaceConfig) -> None:
        """Apply a configuration change."""
        self._configure(config)

    def _configure(self, config: InterfaceConfig) -> None:
        if self.refuses is not None:
            raise WireGuardError(self.name, self.refuses, "refused")
        self.log.append(config)
        for change in config.peers:
            self._apply(change)

    async def read(self) -> InterfaceState:
        """Return a snapshot of the interface's state, after ``read_s`` seconds."""
        if self.refuses is not None:
            raise WireGuardError(self.name, self.refuses, "refused")
        self.reads += 1
        state = InterfaceState(self.name, None, 0, {peer.key: peer for peer in self.peers.values()})
        await asyncio.sleep(self.read_s)
        return state

    async def read_settings(self) -> InterfaceState:
        return replace(await self.read(), peers={})

    async def dump(self) -> Dump:
        """Return a snapshot for lookups of single peers."""
        return StateDump(await self.read())

    async def close(self) -> None:
        """Close the interface, so that all further calls fail."""
        self.refuses = errno.EBADF

    def _apply(self, change: PeerConfig) -> None:
        if change.remove:
            self.peers.pop(change.key, None)
            return
        known = self.peers.get(change.key)
        if known is None and change.update_only:
            return
        peer = known or PeerState(change.key, None, (), 0, None, 0, 0)
        if change.endpoint is not None:
            peer = replace(peer, endpoint=change.endpoint)
        if change.keepalive_s is not None:
            peer = replace(peer, keepalive_s=change.keepalive_s)
        if change.preshared_key is not None:
            is_removed = change.preshared_key == NO_PRESHARED_KEY
            peer = replace(peer, preshared_key=None if is_removed else change.preshared_key)
        if change.allowed_ips is not None:
            self._take_from_others(change)
            peer = replace(peer, allowed_ips=change.allowed_ips)
        self.peers[change.key] = peer

    def _take_from_others(self, change: PeerConfig) -> None:
        for key, other in self.peers.items():
            left = tuple(ip for ip in other.allowed_ips if ip not in (change.allowed_ips or ()))
            if key != change.key and left != other.allowed_ips:
                self.peers[key] = replace(other, allowed_ips=left)
