"""The sync token, by which an agent detects a restarted responder and missed revocations.

With the I bit, a Map-Request (RFC 9437) or a message of type 3 to 5 (RFC 9301) ends with an xTR-ID
and a Site-ID. The control tunnel already identifies both ends, so wgmap uses these fields for the
token::

    xTR-ID   128 bits  incarnation of the map server's responder, random; 0: none known yet
    Site-ID   32 bits  ``since``: the records are the revocations after this number ...
              32 bits  ``number``: ... up to this one

An agent sends the last incarnation that it saw, ``since`` = 0, and the number of its last known
revocation. In a Map-Register, ``since`` is OF_REGISTRATION, or CLONED if another host uses the
agent's keys. RFC 9301 makes the answer repeat the field, so the agent can tell that answer from a
catch-up notification. Other LISP implementations see only opaque identifiers.

A Map-Request with ``since`` = TRACED asks for a report. The server then also sends a Map-Notify
with the request's nonce and no records, which needs no acknowledgement::

    xTR-ID    64 bits  index: the last entry of the log that the answer accounts for
              32 bits  notified: microseconds from the lookup to the destination's notification
              32 bits  acknowledged: likewise to its Map-Notify-Ack; all ones: never, or too late
    Site-ID   32 bits  TRACED
              32 bits  0
"""

from dataclasses import dataclass
from typing import NamedTuple, Self

from wgmap.lisp.messages import XtrId

SYNC_TOKEN_BYTES = 24
UNKNOWN = bytes(16)  # no incarnation
OF_REGISTRATION = 0xFFFF_FFFF  # ``since`` in a Map-Register and in its answer
CLONED = 0xFFFF_FFFD  # the same, from an agent whose keys another host uses too
TRACED = 0xFFFF_FFFE  # ``since`` in a Map-Request that asks for a report, and in that report
NOTHING_HELD = 0xFFFF_FFFF  # ``number`` of an agent without mappings, which needs no catch-up
_NEVER = 0xFFFF_FFFF


class SyncToken(NamedTuple):
    """A decoded sync token."""

    incarnation: bytes  # 16 bytes
    number: int
    since: int = 0

    def xtr(self) -> XtrId:
        """Return the token as the xTR-ID and Site-ID of a message."""
        return XtrId(self.incarnation, self.since.to_bytes(4) + self.number.to_bytes(4))

    def encode(self) -> bytes:
        """Return the token as the last bytes of a datagram."""
        return self.incarnation + self.since.to_bytes(4) + self.number.to_bytes(4)

    @classmethod
    def of(cls, xtr: XtrId) -> Self:
        """Read a token from the xTR-ID and Site-ID of a message."""
        site = xtr.site_id
        return cls(xtr.xtr_id, int.from_bytes(site[4:]), int.from_bytes(site[:4]))

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Read a token from the last SYNC_TOKEN_BYTES of a datagram that has the I bit."""
        return cls(data[:16], int.from_bytes(data[20:24]), int.from_bytes(data[16:20]))


@dataclass(frozen=True, slots=True)
class Report:
    """A map server's timings for a traced lookup, in seconds since the Map-Request arrived.

    They say when it notified the destination, and when that host acknowledged. None means never.
    """

    index: int  # of the log
    notified: float | None
    acknowledged: float | None

    def xtr(self) -> XtrId:
        """Encode the timings of a traced lookup as the xTR-ID and Site-ID of a Map-Notify."""
        times = _micros(self.notified) + _micros(self.acknowledged)
        return XtrId(self.index.to_bytes(8) + times, TRACED.to_bytes(4) + bytes(4))

    @classmethod
    def of(cls, xtr: XtrId) -> Self | None:
        """Read a traced lookup's timings from xTR-ID and Site-ID; None if they hold other data."""
        if int.from_bytes(xtr.site_id[:4]) != TRACED:
            return None
        return cls(
            index=int.from_bytes(xtr.xtr_id[:8]),
            notified=_seconds(xtr.xtr_id[8:12]),
            acknowledged=_seconds(xtr.xtr_id[12:16]),
        )


def _micros(seconds: float | None) -> bytes:
    micros = _NEVER if seconds is None else min(round(seconds * 1e6), _NEVER - 1)
    return micros.to_bytes(4)


def _seconds(micros: bytes) -> float | None:
    value = int.from_bytes(micros)
    return None if value == _NEVER else value / 1e6


def marked(datagram: bytes, token: SyncToken) -> bytes:
    """Return a copy of a datagram in which ``token`` replaces the sync token at its end."""
    return datagram[:-SYNC_TOKEN_BYTES] + token.encode()
