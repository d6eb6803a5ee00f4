"""The nonces of Map-Requests, which also serve as contact IDs.

A nonce has 64 bits: the purpose of the request (2), the wall time in milliseconds (46), and random
bits (16). The last 62 bits are its *sequence number*. It only grows, also across restarts, so that
a peer can recognise a replay.
"""

import random
from enum import IntEnum

SEQUENCE_BITS = 62
_SEQUENCE_MASK = (1 << SEQUENCE_BITS) - 1
_RANDOM_BITS = 16


class Purpose(IntEnum):
    """The reason for a Map-Request. A higher value is more urgent."""

    REFRESH = 0b00  # The destination is not notified.
    REVALIDATE = 0b10  # We have a session and get no replies. The destination is notified.
    CONTACT = 0b11  # We have packets and no session. The destination is notified.


# Nonces of other purposes may be wholly random but for their first bit.
_PURPOSES = (Purpose.REFRESH, Purpose.REFRESH, Purpose.REVALIDATE, Purpose.CONTACT)


def purpose_of(nonce: int) -> Purpose:
    """Return the purpose of a Map-Request, from the top two bits of its nonce."""
    return _PURPOSES[nonce >> SEQUENCE_BITS]


def sequence_of(nonce: int) -> int:
    """Return the sequence number of a nonce: all bits but those of its purpose."""
    return nonce & _SEQUENCE_MASK


class Nonces:
    """Issues nonces with increasing sequence numbers."""

    def __init__(self, epoch: float, rng: random.Random) -> None:
        """Set up the nonce generator. ``epoch`` is the Unix time at which ``now`` was 0."""
        self._epoch = epoch
        self._rng = rng
        self._last_sequence = 0

    def issue(self, now: float, purpose: Purpose) -> int:
        """Return a new nonce."""
        sequence = self.sequence_at(now) | self._rng.getrandbits(_RANDOM_BITS)
        self._last_sequence = max(self._last_sequence + 1, sequence)
        return purpose << SEQUENCE_BITS | self._last_sequence

    def sequence_at(self, now: float) -> int:
        """Return the lowest sequence number that a nonce issued at the given time can have."""
        milliseconds = int(1000 * (self._epoch + now))
        return milliseconds << _RANDOM_BITS
