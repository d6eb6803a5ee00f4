"""What a gateway remembers about devices for support calls, also after their sessions have ended.

Nothing here gives a right, and anybody who knows the gateway's public key can add a stranger.
"""

from typing import NamedTuple

from wgmap.addresses import Endpoint
from wgmap.protocol.inspection import MAX_STRANGERS, Sighting
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.schedule import BoundedDict

MAX_REMEMBERED = 20_000  # devices
MAX_REFUSED = 1024
RECENT_S = 900.0  # A failure stays this long, because its owner calls later.


class Seen(NamedTuple):
    """An endpoint, and the time at which something came from there."""

    endpoint: Endpoint
    at: float

    def sighting(self, now: float) -> Sighting:
        """Convert it for an answer to a map server."""
        return Sighting(self.endpoint.address.packed, self.endpoint.port, max(0.0, now - self.at))


def recent(seen: Seen | None, now: float) -> Sighting | None:
    """Convert a failure for an answer to a map server, unless it is old."""
    return seen.sighting(now) if seen and now - seen.at < RECENT_S else None


class History:
    """The last handshakes of devices, and those that were refused."""

    def __init__(self) -> None:
        self.handshakes = BoundedDict[PublicKey, Seen](MAX_REMEMBERED)
        self.other_places = BoundedDict[PublicKey, Seen](MAX_REFUSED)
        self.failures = BoundedDict[PublicKey, Seen](MAX_REFUSED)
        self._withdrawn = BoundedDict[PublicKey, str](MAX_REFUSED)  # the names of former devices
        self._refused = BoundedDict[str, tuple[PublicKey, Seen]](MAX_REFUSED)  # by those names
        self._strangers = BoundedDict[PublicKey, Seen](MAX_STRANGERS)

    def on_session(self, key: PublicKey, seen: Seen) -> None:
        """Record a completed handshake."""
        self.handshakes[key] = seen
        self.failures.pop(key, None)
        self._strangers.pop(key, None)
        if (name := self._withdrawn.pop(key, None)) is not None:
            self._refused.pop(name, None)

    def on_removed(self, key: PublicKey, name: str) -> None:
        """Record whose key is no longer a peer, in case it returns after it was replaced."""
        self._withdrawn[key] = name

    def on_refused(self, key: PublicKey, seen: Seen) -> None:
        """Record a handshake with a key that is not admitted."""
        name = self._withdrawn.get(key)
        if name is None:
            self._strangers[key] = seen
        else:
            self._refused[name] = key, seen

    def refusal(self, key: PublicKey, name: str) -> tuple[PublicKey, Seen] | None:
        """Return the last refused handshake of a device's present or former key."""
        if key in self._strangers:
            return key, self._strangers[key]
        return self._refused.get(name)

    def strangers(self, now: float) -> tuple[Sighting, ...]:
        """Return the recent handshakes of keys that no device is known to have had."""
        return tuple(filter(None, (recent(seen, now) for seen in self._strangers.values())))
