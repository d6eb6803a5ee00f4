"""The end of an owner's sign-ins, which a lost phone may still have in its browser (ADR 55).

A device accepts no sign-in from before it got its owner. Nor does any device of an owner accept
one from before one of them was locked, cut off or given a new key, except the sign-in that did so.
"""

from msgspec.structs import replace

from wgmap_cluster.state.changes import parse_time
from wgmap_cluster.state.commands import Origin
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.state.state import State


def end_at(device: Peer, origin: Origin, kept_s: int = 0) -> Peer:
    """Return a device that accepts no past sign-in, except the one at ``kept_s``."""
    if not device.spec.owner:
        return device
    wall_s = parse_time(origin.wall) if origin.wall else 0  # A restore reads no clock.
    earliest_s = max(device.earliest_sign_in, wall_s)
    return keep(device, replace(device, earliest_sign_in=earliest_s), kept_s)


def keep(old: Peer, new: Peer, signed_in_s: int) -> Peer:
    """Return a changed device that still accepts a sign-in, if it did before the change."""
    return replace(new, kept_sign_in=signed_in_s if old.accepts_sign_in(signed_in_s) else 0)


def end_at_others(state: State, device: Peer, origin: Origin, kept_s: int = 0) -> list[Peer]:
    """Return the changed rows of the other devices of a device's owner."""
    numbers = state.groups.owned_by(device.tenant, device.spec.owner)
    others = (state.peers[number] for number in sorted(numbers) if number != device.number)
    return [end_at(other, origin, kept_s) for other in others]
