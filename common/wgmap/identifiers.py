"""The types of the identifiers that look alike at run time, so that mypy rejects a swap.

A tenant and a peer are both numbered from small integers, so one in place of the other usually
finds a row, and that row belongs to another customer. Convert a value only where it is decoded or
assigned. Rows and messages need no conversion, because their decoders know these types.
"""

from typing import Final, NewType

TenantId = NewType("TenantId", int)
"""A tenant's number, of 32 bits. It is also the instance ID of LISP (RFC 8060, section 4.1)."""

PeerNumber = NewType("PeerNumber", int)
"""The primary key of a peer in one cluster. It is never reused, and no agent sees it."""

PeerId = NewType("PeerId", int)
"""The 64 bits by which agents know a peer. They change when the peer is resumed or moved."""

PackedPrefix = NewType("PackedPrefix", bytes)
"""One byte of prefix length, then the packed address: 10.1.0.0/16 is ``10 0a 01 00 00`` in hex."""

DEFAULT_TENANT: Final = TenantId(0)  # the operator's own, which every cluster has
NO_PEER: Final = PeerNumber(0)
NO_PEER_ID: Final = PeerId(0)
NO_PREFIX: Final = PackedPrefix(b"")
