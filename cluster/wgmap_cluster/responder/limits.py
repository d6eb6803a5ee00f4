"""How much a sender may ask for: the rates, and what a datagram counts for."""

from dataclasses import dataclass

from wgmap.addresses import IPAddress
from wgmap.lisp.codec import TYPE_ENCAPSULATED, TYPE_MAP_REGISTER, TYPE_MAP_REQUEST
from wgmap.wg.keys import PublicKey

REQUEST_BYTES = 160  # the usual request, also an encapsulated one, is shorter
REGISTER_BYTES = 1024  # two prefixes of a host with several addresses
_COUNT = 3  # the record count of a Map-Request (RFC 9301, section 5.2)
_INNER = {4: 20, 6: 40}  # bytes of the inner IP header, by version
_OUTER, _UDP = 4, 8


@dataclass(frozen=True, slots=True)
class Settings:
    """What a responder does not learn from its replica; a limit: rate per second, and burst."""

    address: IPAddress  # of the map service
    timeout_s: float = 1.0  # of a refresh, until its turn after the barrier; the staleness bound
    requests: tuple[float, int] | None = (2000.0, 4000)  # of each peer; None: no limit
    registers: tuple[float, int] | None = (50.0, 200)  # of each peer; None: no limit
    joins: tuple[float, int] = (10.0, 20)  # through each tunnel of an invitation
    from_each: tuple[float, int] = (200.0, 400)  # notifications for the lookups of one initiator
    to_each: tuple[float, int] = (500.0, 1000)  # the same, to one destination
    changes_of_each: tuple[float, int] = (5.0, 20)  # of one subject; more are coalesced
    relay: PublicKey | None = None  # this server's control key (``relay_address``); None: no relay


def weight(data: bytes) -> int:
    """Return how many of the usual requests, or registrations, a datagram is worth; at least 1.

    By what it asks for, and by its length: a limit of datagrams alone would leave it to a sender
    how much work each of them is.
    """
    kind = data[0] >> 4 if data else 0
    if kind == TYPE_MAP_REGISTER:
        return 1 + len(data) // REGISTER_BYTES
    by_length = 1 + len(data) // REQUEST_BYTES
    at = _COUNT
    if kind == TYPE_ENCAPSULATED and len(data) > _OUTER:
        at += _OUTER + _UDP + _INNER.get(data[_OUTER] >> 4, 0)
    elif kind != TYPE_MAP_REQUEST:
        return by_length
    return max(by_length, data[at]) if len(data) > at else by_length
