"""The scope of a fault: what it may damage, and what must go on working beside it."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Effect:
    """The damage that an active fault may cause. Checkers accept none beyond it.

    Attributes:
        targets: The hosts that it touches, by name.
        roles: The processes of those hosts that it may end: all of a role, or one by its name.
        data: Whether the flows from, to and through the targets may lose packets.
        down: The hosts that need no progress until the heal: they are dead, frozen or cut off.
        minority: The servers that run, and certainly reach no quorum.
        is_outage: Whether etcd serves no server. A lost quorum of Raft follows from ``down``.
        is_failover: Whether a group's address has moved to a member that is not down.
        revokes_device: Whether its target is a device that is revoked until the heal.
        rewinds_disk: Whether its targets run from a former copy of a disk, with its old rules.
        rekeys_server: Whether a server has new keys once it is healed.
        duplicates_frames: Whether the underlay delivers some frames twice.
    """

    targets: tuple[str, ...]
    roles: tuple[str, ...] = ()
    data: bool = False
    down: tuple[str, ...] = ()
    minority: tuple[str, ...] = ()
    is_outage: bool = False
    is_failover: bool = False
    revokes_device: bool = False
    rewinds_disk: bool = False
    rekeys_server: bool = False
    duplicates_frames: bool = False
