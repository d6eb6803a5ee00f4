"""The protocol by which two agents agree to reset their WireGuard tunnel.

A *reset* removes a peer from the WireGuard interface and adds it again. That is the only way to
repeat an initiation within 5 s, or to install a new key, but it destroys the session. So no agent
resets alone: each climbs three steps, and takes the next one only when the peer has reached its
own::

    A: OFF                 (7, 0, OFF)  ->  B: OFF
    A: GONE, removes B <-  (4, 7, OFF)
                           (7, 4, GONE) ->  B: OPEN, removes A and adds it
    A: OPEN, adds B    <-  (4, 7, OPEN)
                           (7, 4, OPEN) ->

A message counts as consent only if it echoes the receiver's newest number, like a discriminator of
BFD (RFC 5880, section 6.3). Lost, repeated and delayed messages can therefore cause no reset. A
model checker in the tests runs this class through all interleavings.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple, Self

MAX_NUMBER = 1 << 62  # A peer must not be able to push our numbers beyond their 64 bits.
_SYNC = struct.Struct("!QQB")


class Step(IntEnum):
    """The progress of one agent in a coordinated reset of a WireGuard tunnel."""

    OFF = 0  # No traffic is given to the interface, and new handshakes are ignored.
    GONE = 1  # The peer is removed, so no old initiation can begin a session.
    OPEN = 2  # The peer is on the interface, and a new handshake counts.


class Sync(NamedTuple):
    """The message by which two agents negotiate a tunnel reset."""

    number: int  # of the sender's newest reset
    echo: int  # the greatest number that the sender has received
    step: Step

    def encode(self) -> bytes:
        """Return the 17 bytes of the message."""
        return _SYNC.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> Self | None:
        """Parse a message; return None if it is invalid."""
        if len(data) != _SYNC.size:
            return None
        number, echo, step = _SYNC.unpack(data)
        if max(number, echo) >= MAX_NUMBER or step > Step.OPEN:
            return None
        return cls(number, echo, Step(step))


@dataclass(slots=True)
class Agreement:
    """One agent's side of a tunnel reset negotiation. ``clock`` must grow across restarts."""

    ours: int = 0
    theirs: int = 0
    step: Step = Step.OPEN

    def message(self) -> Sync:
        """Return our message in the negotiation of a tunnel reset, which names our current step.

        Send it only after the WireGuard interface has reached that step.
        """
        return Sync(self.ours, self.theirs, self.step)

    def begin(self, clock: int) -> None:
        """Propose a tunnel reset to the peer. A proposal alone destroys no session."""
        self.ours = max(self.ours + 1, clock)
        self.step = Step.OFF

    def is_request(self, sync: Sync) -> bool:
        """Return whether the peer's message leads to a reset that we have not agreed to yet."""
        return sync.number > self.theirs or sync.echo > self.ours

    def on_sync(self, sync: Sync, clock: int) -> bool:
        """Process the peer's tunnel reset message, and return whether to answer with ours."""
        if sync.number < self.theirs and sync.echo <= self.ours:
            return True  # If the peer's clock was set back, our echo tells it where to continue.
        before = self.message()
        is_new = sync.number > self.theirs
        self.theirs = max(self.theirs, sync.number)
        if sync.echo > self.ours:  # The peer remembers an earlier run of this agent.
            self.begin(max(clock, sync.echo + 1))
        elif is_new and self.step is not Step.OFF:
            self.begin(clock)
        elif sync.echo == self.ours:
            allowed_step = Step.GONE if sync.step is Step.OFF else Step.OPEN
            self.step = max(self.step, allowed_step)
        is_peer_waiting = self.step is Step.OPEN and sync.step is not Step.OPEN
        return self.message() != before or is_peer_waiting

    def give_up(self) -> None:
        """Finish a tunnel reset without the consent of the peer, whose agent does not answer."""
        self.theirs = 0
        self.step = Step.OPEN
