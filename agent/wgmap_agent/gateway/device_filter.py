"""The interface between a gateway and its filter for access rules."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Protocol

from wgmap.addresses import IPNetwork, prefix_from_bytes
from wgmap.protocol.devices import Device
from wgmap.wg.keys import PublicKey
from wgmap_agent.gateway.feed import ChangeSet
from wgmap_agent.gateway.pairs import Pair, Pairs


class DeviceFilter(Protocol):
    """Enforces the ACL for devices. It looks up address pairs through ``ServerClient``.

    Its timers are those of the client. After an event of its own, such as a packet, it calls the
    gateway's ``flush``, which sends the queries.
    """

    def on_changes(self, now: float, changes: ChangeSet, /) -> None:
        """Update the ACL with the changes from a poll of the map servers."""

    def on_adopted(self, key: PublicKey, prefixes: tuple[IPNetwork, ...], /) -> None:
        """Register a device of the previous run, which stays connected while no server answers."""

    def on_device(self, key: PublicKey, device: Device | None, /) -> None:
        """Register a new or changed device before WireGuard gets it; None means it is gone."""

    def is_ready(self) -> bool:
        """Return whether the kernel enforces the latest ACL. If not, no device is admitted."""
        ...


class BaseFilter(ABC):
    """The part of the devices' ACL filter that keeps its cache of address pairs up to date.

    A subclass does the I/O.
    """

    def __init__(self, pairs: Pairs) -> None:
        self._pairs = pairs
        self._has_policy = False
        self._is_current = False  # The tables are as ``_has_policy`` demands.

    def adopt(self, grants: Mapping[Pair, str] | None, *, has_policy: bool) -> None:
        """Adopt the allowed address pairs from the previous run's ACL tables (None: no tables)."""
        self._has_policy = has_policy or grants is not None
        self._pairs.adopt(grants or {})

    def on_changes(self, now: float, changes: ChangeSet) -> None:
        """Update the ACL with the changes from a poll of the map servers."""
        if changes.has_policy != self._has_policy:
            self._has_policy = changes.has_policy
            self._is_current = False
            self._pairs.clear()
        self._pairs.on_changes(now, changes.prefixes)
        self.apply()

    def on_adopted(self, key: PublicKey, prefixes: tuple[IPNetwork, ...]) -> None:
        """Register a device of the previous run, which keeps its cached ACL entries."""
        self._pairs.adopt_device(key, prefixes)

    def on_device(self, key: PublicKey, device: Device | None) -> None:
        """Add or change a device in the ACL, or remove it if ``device`` is None."""
        if device is None:
            self._pairs.remove_device(key)
        else:
            prefixes = tuple(map(prefix_from_bytes, device.prefixes))
            self._pairs.set_device(key, prefixes, device.exit_grants)
        self.apply()

    @abstractmethod
    def apply(self) -> None:
        """Bring the ACL tables up to date, and then reinject the queued packets."""
