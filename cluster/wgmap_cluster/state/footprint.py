"""The *footprint* of rows: the memory that they take on a server, for ``quota`` to limit.

The costs are worst-case bytes in all processes together, with their indexes. They are constants
because all servers must decide alike. ``test_quota.py`` compares them with real memory.

A peer is charged in advance for the rows that are never refused: its registration, proof and
report, a mapping with the most locators for each prefix, the version floors that these leave, and
its revocation. So no footprint grows when a host roams or returns, or when a peer is suspended,
revoked or deleted.
"""

from dataclasses import dataclass

from wgmap.identifiers import PackedPrefix
from wgmap_cluster.state.peer_spec import MAX_PROOF_BYTES, PeerSpec
from wgmap_cluster.state.rows import Invitation, Mapping, Peer, Policy, PolicyPiece, Revocation

TUNNEL = 47_000  # a peer of the control interface in wireguard-go; the kernel's is smaller
PEER = 7600  # with its registration, its presence, and its place in the feed of events
MAPPING = 7000
INDEXED_PREFIX = 900
LISTED_PREFIX = 200
VERSION_FLOOR = 600
TAG = 2200  # The admin process has four lists for a tag that no other peer has.
CHARACTER = 40  # of a description: in each copy as text and as UTF-8, and once for searches
FILE_OPTIONS = 2500
DEADLINE = 3000  # an end date or an owner, with an unlock and their indexes
REPORT = 8000
REVOCATION = 2200
INVITATION = 4000
POLICY = 12_000_000  # a tenant's decoded rules, and the responder's cache of verdicts
COPIES = 3  # of the tables: in the replica, the responder and the admin process
PROOF = COPIES * (MAX_PROOF_BYTES + 200)  # Its host chooses the size.

ChargedRow = Peer | Mapping | Revocation | Invitation | Policy | PolicyPiece


@dataclass(slots=True)
class Footprint:
    """The memory that one tenant's rows are charged for, as a running sum."""

    paid_bytes: int = 0
    unpaid_mappings: int = 0  # negative while peers have paid for more mappings than there are

    @property
    def size(self) -> int:
        """The footprint in bytes."""
        return self.paid_bytes + MAPPING * max(0, self.unpaid_mappings)

    def count(self, row: ChargedRow, delta: int) -> None:
        """Add a row's memory cost to the footprint (``delta`` is 1), or subtract it (-1)."""
        match row:
            case Mapping():
                self.unpaid_mappings += delta
            case Peer(spec=spec):
                mappings = 0 if row.revoked or spec.is_device else len(spec.prefixes)
                self.unpaid_mappings -= delta * mappings
                self.paid_bytes += delta * (_peer_bytes(row) + MAPPING * mappings)
            case Revocation():
                self.paid_bytes += delta * _revocation_bytes(row.prefixes)
            case Invitation(spec=spec):
                self.paid_bytes += delta * (INVITATION + _spec_bytes(spec) + TUNNEL * len(row.keys))
                self.paid_bytes += delta * 4 * len(row.person)  # A character takes up to 4 bytes.
            case Policy():
                self.paid_bytes += delta * POLICY
            case PolicyPiece():
                self.paid_bytes += delta * COPIES * len(row.data)


def _peer_bytes(peer: Peer) -> int:
    size = PEER + _spec_bytes(peer.spec)
    if peer.control_key:
        size += REPORT
    if peer.revoked:
        return size
    if peer.control_key:
        size += TUNNEL
    if peer.spec.certificate and peer.spec.is_host:
        size += PROOF
    prefixes = peer.spec.prefixes
    revocations = 1 if peer.suspended else 2  # It may be suspended first, and then revoked.
    return size + INDEXED_PREFIX * len(prefixes) + revocations * _revocation_bytes(prefixes)


def _spec_bytes(spec: PeerSpec) -> int:
    prefixes = len(spec.prefixes) + len(spec.allowed_endpoints)
    size = LISTED_PREFIX * prefixes + TAG * len(spec.tags) + CHARACTER * len(spec.description)
    if spec.has_deadline:
        size += DEADLINE + CHARACTER * len(spec.owner)
    return size + COPIES * len(spec.certificate) + (FILE_OPTIONS if spec.file else 0)


def _revocation_bytes(prefixes: tuple[PackedPrefix, ...]) -> int:
    """Return the memory cost of a revocation, and of the Map-Versions kept for its prefixes."""
    return REVOCATION + (LISTED_PREFIX + VERSION_FLOOR) * len(prefixes)
