"""What a restore makes of a backup's rows, so that nobody takes the new cluster's word for old.

A backup is older than the cluster that was lost. Three kinds of number would go back, and agents
that remember the lost cluster would refuse what is newer:

- *Map-Versions* are 12 bits in a circle (RFC 9302, section 6): of two versions the one up to 2048
  ahead is the newer. Each is set AHEAD = 1024 forward, a quarter of the circle. With v in the
  backup, the lost cluster may have served v + k; v + 1024 is newer than that for every k < 1024,
  and newer as well than any version less than 1023 changes *older* than v that an agent still
  holds (the sum, and the 0 that the circle skips, stay below 2048, where newer ends). So it is
  enough while no mapping changed 1024 times between the backup and the loss; one change a minute
  takes 17 hours to get there. More would take from the other side. Prefixes that the backup knows
  nothing of start above AHEAD too.
- *Revocation numbers* continue REVOCATION_GAP higher, so that none is used a second time.
- *Nonces* of registrations need nothing: agents continue from their own, which are greater.

The cluster's own row comes first: what is added to the audit trail meanwhile is numbered behind
the backup's. Peers are put in last: until then nobody has a control tunnel, and nobody sees half a
table.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from wgmap_cluster.state.rows import (
    HIGHEST_VERSION,
    NO_VERSION,
    Allocation,
    Cluster,
    Mapping,
    Past,
    Peer,
    Registration,
    Revocation,
    Row,
)

AHEAD: Final = 1024
REVOCATION_GAP: Final = 1 << 20


def ahead(version: int) -> int:
    """Return the version a quarter of the circle on; of no version, the one to start above."""
    return (version - 1 + AHEAD) % HIGHEST_VERSION + 1 if version != NO_VERSION else AHEAD


def _ahead(row: Past | Allocation) -> Row:
    if isinstance(row, Past):
        return replace(row, version=ahead(row.version))
    return replace(row, last=row.last + AHEAD)  # hosts that joined since have the next addresses


class Restoring:
    """Turns the rows of a backup, in its order, into those to be put in."""

    def __init__(self, clock: float, revoked: Iterable[str]) -> None:
        """``clock``: the new cluster's; ``revoked``: peers that the backup still trusts."""
        self._clock, self._revoke = clock, frozenset(revoked)
        self._last = REVOCATION_GAP  # revocation
        self._peers: list[Peer] = []
        self._keys: dict[int, bytes] = {}  # data keys of those that are revoked now
        self.met: set[str] = set()  # which of ``revoked`` the backup knows

    def rows(self, found: Iterable[Row]) -> Iterator[Row]:
        """Yield what becomes of rows."""
        for row in found:
            match row:
                case Cluster():
                    self._last += row.last_revocation
                    last, floor = self._last + len(self._revoke), ahead(row.version_floor)
                    yield replace(row, last_revocation=last, version_floor=floor)
                case Peer(number, name):
                    self._peers.append(row)
                    if name in self._revoke:
                        self.met.add(name)
                        self._keys[number] = b""
                case Past() | Allocation():
                    yield _ahead(row)
                case Registration(peer) if peer in self._keys:
                    self._keys[peer] = row.data_key
                case Registration():  # each has its whole TTL again
                    yield replace(row, seen=self._clock)
                case Mapping() if row.peer not in self._keys:
                    yield replace(row, version=ahead(row.version))
                case Mapping(instance, prefix):  # whoever gets the prefix continues from there
                    yield Past(instance, prefix, ahead(row.version))
                case _:
                    yield row

    def finish(self) -> Iterator[Row]:
        """Yield what is known only at the end."""
        for peer in self._peers:
            if peer.number in self._keys and not peer.revoked:
                self._last += 1
                key = self._keys[peer.number]
                yield Revocation(self._last, peer.number, peer.instance, peer.prefixes, key)
                yield replace(peer, revoked=True, revision=peer.revision + 1)
            else:
                yield peer
