"""Fragmentation and reassembly of long control messages, in place of IP fragments (ADR 29).

The kernel has one store for the fragments of all senders, and any of them can keep it full. So a
sender passes each message through ``split``, and a receiver each datagram through a ``Reassembly``,
in which every sender has a quota.

A part names its message by a digest. A sender therefore keeps no state, and the parts of a repeated
message fill the gaps of its earlier copies. An old part can complete no other message, so nothing
has to expire.

Agents and servers send parts of at most SMALL_PACKET_BYTES (432), which no forged path MTU can make
the kernel fragment. PACKET_BYTES (1,232) is the largest part that a receiver accepts, and the unit
in which rate limits count a message (``packet_count``).
"""

import struct
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Hashable
from dataclasses import dataclass, field
from hashlib import sha256
from math import ceil
from typing import NamedTuple

from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.protocol import extension

MESSAGE = extension.header(1905)  # the type and sub-type, which start each part
PACKET_BYTES = 1232  # the UDP payload of one packet in a control tunnel, whose route has 1,280
# The same on a path of 552 bytes. Anybody can make Linux assume that, with one ICMP error.
SMALL_PACKET_BYTES = 432
MAX_MESSAGE_BYTES = 65_535
_DIGEST_BYTES = 16  # A peer chooses much of what servers say about it, and must find no collision.
_HEADER = struct.Struct(f"!2s{_DIGEST_BYTES}sHH")  # MESSAGE, digest, index, number of parts
CONTENT_BYTES = PACKET_BYTES - _HEADER.size
MAX_PARTS = ceil(MAX_MESSAGE_BYTES / (SMALL_PACKET_BYTES - _HEADER.size))

# The parts of incomplete messages that a receiver holds.
MAX_HELD_PER_SENDER = MAX_PARTS
MAX_HELD_PER_TENANT = 4096
MAX_HELD = 4 * MAX_HELD_PER_TENANT


def packet_count(size: int) -> int:
    """Return how many packets it takes to send a control message of ``size`` bytes, at least 1."""
    return 1 if size <= PACKET_BYTES else ceil(size / CONTENT_BYTES)


def split(message: bytes, packet_bytes: int = SMALL_PACKET_BYTES) -> list[bytes]:
    """Return the datagrams that carry a message: itself if it fits one packet, else fragments."""
    if len(message) <= packet_bytes:
        return [message]
    digest = _digest(message)
    content_bytes = packet_bytes - _HEADER.size
    starts = range(0, len(message), content_bytes)
    return [
        _HEADER.pack(MESSAGE, digest, index, len(starts)) + message[start : start + content_bytes]
        for index, start in enumerate(starts)
    ]


def _digest(message: bytes) -> bytes:
    return sha256(message).digest()[:_DIGEST_BYTES]


class _MessageId(NamedTuple):
    tenant: TenantId
    sender: Hashable
    digest: bytes
    part_count: int

    def shares(self) -> tuple[tuple[Hashable, int], ...]:
        """Return owner and limit of each reassembly quota for the message, narrowest first."""
        return (
            ((self.tenant, self.sender), MAX_HELD_PER_SENDER),
            (self.tenant, MAX_HELD_PER_TENANT),
            ("all", MAX_HELD),
        )


@dataclass(slots=True)
class _Share:
    """The incomplete messages in one reassembly quota: of a sender, of a tenant, or in total."""

    # The one that has got no part for the longest time comes first.
    messages: OrderedDict[_MessageId, None] = field(default_factory=OrderedDict)
    held: int = 0  # parts


class Reassembly:
    """Reassembles long control messages from fragments. ``len()`` counts the buffered fragments.

    A new fragment is never refused. A full quota evicts its own stalest message instead, which
    looks like packet loss. The counters are ``parts_evicted`` and ``parts_malformed``.
    """

    def __init__(self, counters: Counter[str] | None = None) -> None:
        self._counters = Counter[str]() if counters is None else counters
        self._contents: dict[_MessageId, dict[int, bytes]] = {}  # by index
        self._shares = defaultdict[Hashable, _Share](_Share)  # by owner; none is empty

    def __len__(self) -> int:
        return sum(map(len, self._contents.values()))

    def add(
        self, datagram: bytes, sender: Hashable, tenant: TenantId = DEFAULT_TENANT
    ) -> bytes | None:
        """Add a datagram; return the complete message, or None while fragments are missing.

        ``sender`` must be authentic, such as the source address in a control tunnel.
        """
        if not datagram.startswith(MESSAGE):
            return datagram
        try:
            return self._add_part(datagram, sender, tenant)
        except ValueError:
            self._counters["parts_malformed"] += 1
            return None

    def _add_part(self, part: bytes, sender: Hashable, tenant: TenantId) -> bytes | None:
        if not _HEADER.size < len(part) <= PACKET_BYTES:
            raise ValueError("a part is empty or too long")
        _, digest, index, count = _HEADER.unpack_from(part)
        if not index < count <= MAX_PARTS:
            raise ValueError("a part's index or number is too great")
        message_id = _MessageId(tenant, sender, digest, count)
        contents = self._contents.setdefault(message_id, {})
        if index in contents:
            return None
        contents[index] = part[_HEADER.size :]
        self._charge_part(message_id)
        if len(contents) < count:
            return None
        self._remove(message_id)
        message = b"".join(contents[each] for each in range(count))
        if len(message) > MAX_MESSAGE_BYTES or _digest(message) != digest:
            raise ValueError("the parts do not make the message that they name")
        return message

    def _charge_part(self, message_id: _MessageId) -> None:
        """Count a new fragment against the buffer quotas of its sender, its tenant and the total.

        An exceeded quota evicts its stalest message. The sender's comes first, to spare others.
        """
        for owner, limit in message_id.shares():
            share = self._shares[owner]
            share.messages[message_id] = None
            share.messages.move_to_end(message_id)
            share.held += 1
            if share.held > limit:
                self._counters["parts_evicted"] += self._remove(next(iter(share.messages)))

    def _remove(self, message_id: _MessageId) -> int:
        """Discard a message's buffered fragments, and return their number."""
        held = len(self._contents.pop(message_id))
        for owner, _ in message_id.shares():
            share = self._shares[owner]
            del share.messages[message_id]
            share.held -= held
            if not share.messages:
                del self._shares[owner]
        return held
