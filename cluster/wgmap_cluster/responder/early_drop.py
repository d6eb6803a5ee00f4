"""Random early drop of lookups in the kernel, while far more arrive than can be served.

An agent repeats an unanswered lookup up to nine times, and even to shed a copy the responder must
read it. At a few times its capacity it would do nothing else. The socket's buffer would then
overflow, which loses the registrations and acknowledgements that end an overload.

So a filter on the socket drops such lookups at random, as in RED (RFC 2309, section 3). It passes
enough of them that the backlog still sheds some, and so still decides among tenants and sources.

The filter drops the lookups of all tenants, so no single tenant may switch it on. A tenant's
lookups can be late just because they wait behind its own. So the tenant with the most late lookups
does not count, nor does any that is beyond its share. The default tenant is the operator's, and
always counts.

Only the first responder of a server sets the socket's filter. Another must not drop the lookups of
other shards, so it applies the same rule to the datagrams that are handed over to it (``drops``).
That is cheap enough, because those arrive in batches.
"""

import random
import socket
from collections import Counter

from wgmap.identifiers import DEFAULT_TENANT, TenantId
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
    Label,
    Program,
    replace_program,
)

INTERVAL_S = 0.25  # between two adjustments; longer than the wait in a standing queue
READ_PER_SERVED = 2  # the target ratio of datagrams read to datagrams served
MIN_PASSED = 1 / 128
_UDP_HEADER_BYTES = 8  # A filter sees them.
_NONCE_OFFSET = 4  # RFC 9301, section 5.2


class Outcomes:
    """Counts of the urgent datagrams, such as lookups, since the filter's last adjustment."""

    def __init__(self) -> None:
        self.served = 0
        self.late = Counter[TenantId]()  # by tenant: shed, although the tenant was within its share

    def take(self) -> tuple[int, int]:
        """Reset the counts, and return how many were served and how many late ones count."""
        of_customers = (late for tenant, late in self.late.items() if tenant != DEFAULT_TENANT)
        of_one_tenant = max(of_customers, default=0)
        counts = self.served, self.late.total() - of_one_tenant
        self.served = 0
        self.late.clear()
        return counts


def next_part(passed: float, served: int, late: int) -> float:
    """Return the fraction of lookups to accept next, given the last interval's outcomes."""
    served_part = served / (served + late) if late else 1.0
    return min(1.0, max(MIN_PASSED, passed * READ_PER_SERVED * served_part))


def program(passed: float) -> Program:
    """Return a BPF filter that accepts this fraction of contact lookups, and all other packets."""
    if passed >= 1:
        return ACCEPT
    return [
        Instruction(LOAD_BYTE, _UDP_HEADER_BYTES),
        Instruction(SHIFT_RIGHT, 4),
        Instruction(IF_EQUAL, TYPE_MAP_REQUEST, if_false="accept"),
        Instruction(LOAD_BYTE, _UDP_HEADER_BYTES + _NONCE_OFFSET),
        Instruction(IF_ANY_BIT, NOTIFIES >> 56, if_false="accept"),
        Instruction(LOAD_WORD, RANDOM_WORD),
        Instruction(IF_AT_LEAST, int(passed * 2**32), if_false="accept"),
        Instruction(RETURN, 0),
        Label("accept"),
        *ACCEPT,
    ]


class EarlyDrop:
    """Adjusts the filter that drops lookups at random in an overload. Methods raise OSError."""

    def __init__(self, udp: socket.socket | None) -> None:
        """Filter the socket ``udp`` in the kernel. With None, the caller must ask ``drops``."""
        self._udp = udp
        self._passed = 1.0
        self._next_at = 0.0

    def start(self) -> None:
        """Reset the filter to accept everything: the socket may have an earlier responder's."""
        self._install(ACCEPT)

    def drops(self, data: bytes, rng: random.Random) -> bool:
        """Return whether to drop a LISP datagram. This is ``program`` outside the kernel."""
        if self._passed >= 1 or len(data) <= _NONCE_OFFSET:
            return False
        is_contact = data[0] >> 4 == TYPE_MAP_REQUEST and data[_NONCE_OFFSET] & NOTIFIES >> 56
        return bool(is_contact) and rng.random() >= self._passed

    def adjust(self, outcomes: Outcomes, now: float) -> None:
        """Adapt the drop rate to the load since the last adjustment, if the next one is due."""
        if now < self._next_at:
            return
        self._next_at = now + INTERVAL_S
        passed = next_part(self._passed, *outcomes.take())
        if passed != self._passed:
            self._passed = passed
            self._install(program(passed))

    def _install(self, instructions: Program) -> None:
        if self._udp is not None:
            replace_program(self._udp, instructions)
