"""The interface between a gateway and its filter for access rules."""

from typing import Protocol

from wgmap.addresses import IPNetwork
from wgmap.protocol.devices import Device
from wgmap.wg.keys import PublicKey
from wgmap_agent.gateway.client import ChangeSet


class AccessFilter(Protocol):
    """Enforces the policy for devices. It asks about pairs through the gateway's ``ServerClient``.

    Its timers are those of the client. After an event of its own, such as a packet, it calls the
    gateway's ``flush``, which sends the queries.
    """

    def on_changes(self, now: float, changes: ChangeSet, /) -> None:
        """Take the result of a poll. They come twice a second while a server answers."""

    def on_adopted(self, key: PublicKey, prefixes: tuple[IPNetwork, ...], /) -> None:
        """Take a device of a former run, which stays connected while no server answers."""

    def on_device(self, now: float, key: PublicKey, device: Device | None, /) -> None:
        """Take a new or changed device before WireGuard gets it, or None when it has gone."""

    def is_ready(self) -> bool:
        """Return whether the kernel enforces the last changes. If not, no device gets in."""
        ...


class WithoutPolicy:
    """A filter that enforces nothing, and so admits devices only while there is no policy."""

    def __init__(self, *_: object) -> None:
        self._has_policy = True

    def on_changes(self, _now: float, changes: ChangeSet, /) -> None:
        """See ``AccessFilter.on_changes``."""
        self._has_policy = changes.has_policy

    def on_adopted(self, _key: PublicKey, _prefixes: tuple[IPNetwork, ...], /) -> None:
        """See ``AccessFilter.on_adopted``."""

    def on_device(self, _now: float, _key: PublicKey, _device: Device | None, /) -> None:
        """See ``AccessFilter.on_device``."""

    def is_ready(self) -> bool:
        """See ``AccessFilter.is_ready``."""
        return not self._has_policy
