"""Has the kernel drop some of the lookups for contacts while far more arrive than are served.

An agent repeats an unanswered lookup up to nine times, and even to shed a copy the responder must
read it. At a few times its capacity it would do nothing else. The socket's buffer would then
overflow, which loses the registrations and acknowledgements that end an overload.

So a filter on the socket drops such lookups at random, as in RED (RFC 2309, section 3). It passes
enough of them that the backlog still sheds some, and so still decides among tenants and sources.
Only an overloaded server has the filter: a tenant that is beyond its share does not count.
"""

import socket
from typing import NamedTuple

from wgmap.lisp.codec import TYPE_MAP_REQUEST
from wgmap.lisp.messages import NOTIFIES
from wgmap.net.socket_filter import (
    ACCEPT,
    IF_ANY_BIT,
    IF_AT_LEAST,
    IF_EQUAL,
    LOAD_BYTE,
    LOAD_WORD,
    RANDOM_WORD,
    RETURN,
    SHIFT_RIGHT,
    Instruction,
    replace_program,
)

INTERVAL_S = 0.25  # between two adjustments; longer than the wait in a standing queue
READ_PER_SERVED = 2  # the aim
MIN_PASSED = 1 / 128
_UDP_HEADER_BYTES = 8  # A filter sees them.
_NONCE_OFFSET = 4  # RFC 9301, section 5.2


class Outcomes(NamedTuple):
    """Running counts of the datagrams for which an application's packet waits."""

    served: int = 0
    late: int = 0  # shed, although their tenant was within its share


def next_part(passed: float, served: int, late: int) -> float:
    """Return the part of the lookups to pass, after an interval with these outcomes."""
    served_part = served / (served + late) if late else 1.0
    return min(1.0, max(MIN_PASSED, passed * READ_PER_SERVED * served_part))


def program(passed: float) -> list[Instruction]:
    """Return a filter that keeps this part of the Map-Requests that notify, and all the rest."""
    if passed >= 1:
        return list(ACCEPT)
    return [
        (LOAD_BYTE, 0, 0, _UDP_HEADER_BYTES),
        (SHIFT_RIGHT, 0, 0, 4),
        (IF_EQUAL, 0, 5, TYPE_MAP_REQUEST),
        (LOAD_BYTE, 0, 0, _UDP_HEADER_BYTES + _NONCE_OFFSET),
        (IF_ANY_BIT, 0, 3, NOTIFIES >> 56),
        (LOAD_WORD, 0, 0, RANDOM_WORD),
        (IF_AT_LEAST, 0, 1, int(passed * 2**32)),
        (RETURN, 0, 0, 0),
        *ACCEPT,
    ]


class EarlyDrop:
    """Adjusts the filter of the LISP socket. Its methods raise OSError."""

    def __init__(self, udp: socket.socket) -> None:
        self._udp = udp
        self._passed = 1.0
        self._last = Outcomes()
        self._next_at = 0.0

    def start(self) -> None:
        """Pass everything. The socket outlives a responder, and may still have its filter."""
        replace_program(self._udp, ACCEPT)

    def adjust(self, outcomes: Outcomes, now: float) -> None:
        """Follow the outcomes since the last adjustment, if the next one is due."""
        if now < self._next_at:
            return
        self._next_at = now + INTERVAL_S
        served = outcomes.served - self._last.served
        passed = next_part(self._passed, served, outcomes.late - self._last.late)
        self._last = outcomes
        if passed != self._passed:
            self._passed = passed
            replace_program(self._udp, program(passed))
