"""A plain LISP client that behaves as an Open Overlay Router xTR does.

Its requirements and limitations come from that program's source (``lisp_xtr.c``,
``lisp_tr.c`` and ``hmac.c``), not from the RFCs:

- a Map-Register carries one record, algorithm 1 with all 20 bytes of HMAC-SHA-1 over the whole
  message, M set, and a new random nonce with every attempt;
- a Map-Notify counts only with the nonce of an attempt, in the same form, for an EID of its own;
- a Map-Request is encapsulated (ports 4342), has one record, and its source EID;
- a Map-Reply for what is in the cache already is used only where its EID is exactly that entry's;
- a locator with a key (LCAF 11) is a crash, a TTL over 68 minutes is mis-timed;
- an SMR needs one record, which is exactly an EID of its own; it answers with an encapsulated
  Map-Request with the s bit for the entry that holds the source EID, and gives the entry up
  after three of them without an answer.

The timers are shorter than the original's 3 s and 60 s, which affects none of these rules.
"""

import hashlib
import hmac
import random
import select
import socket
from typing import Self

from support.waiting import TIMEOUT_S
from wgmap.addresses import IPAddress, IPNetwork, host_prefix
from wgmap.clock import now
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import (
    LISP_PORT,
    NOTIFIES,
    AuthAlgorithm,
    Authentication,
    Eid,
    Encapsulated,
    Locator,
    LocatorForm,
    MapNotify,
    MapRegister,
    MapReply,
    MapRequest,
    Record,
    RequestRecord,
)

RETRY_S = 0.5
SMR_ATTEMPTS = 3
MAX_TTL_MINUTES = 68  # beyond that its timer wraps
_DIGEST = slice(16, 36)


class CrashError(Exception):
    """The real program would have crashed or misbehaved."""


def locator(address: IPAddress, priority: int = 1, weight: int = 100) -> Locator:
    """Return a locator in the form that Open Overlay Router registers."""
    return Locator(address, priority=priority, weight=weight, local=True, form=LocatorForm.PLAIN)


class Xtr:
    """One tunnel router; ``address`` is its RLOC, and port 4342 there is its control socket."""

    def __init__(
        self, address: IPAddress, eid: IPNetwork, secret: bytes, server: tuple[str, int]
    ) -> None:
        self.address = address
        self.eid = eid
        self.secret = secret
        self.server = server
        self.cache: dict[IPNetwork, Record] = {}
        self.solicited = 0
        self._asked: dict[int, IPNetwork | None] = {}  # nonce -> the entry it renews
        self._registers: set[int] = set()
        self._random = random.Random(str(address))  # nonces of a test
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind((str(address), LISP_PORT))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    # ------------------------------------------------------------------------------ registers

    def register(
        self, *locators: Locator, ttl_minutes: int = 1440, wait_s: float = TIMEOUT_S
    ) -> bool:
        """Repeat a registration until it is acknowledged; return False on timeout."""
        record = Record(Eid(self.eid), locators or (locator(self.address),), ttl_minutes)
        end = now() + wait_s
        while now() < end:
            nonce = self._random.getrandbits(64)
            self._registers.add(nonce)
            self._send(self._signed(MapRegister(nonce, (record,), _blank(), proxy_reply=True)))
            if self._hear(min(now() + RETRY_S, end), MapNotify):
                self._registers.clear()
                return True
        return False

    def _signed(self, message: MapRegister) -> bytes:
        data = encode(message)
        return data[:16] + hmac.digest(self.secret, data, hashlib.sha1) + data[36:]

    def _notified(self, data: bytes, message: MapNotify) -> bool:
        if message.nonce not in self._registers:
            return False
        zeroed = data[:16] + bytes(20) + data[36:]
        form = (message.authentication.algorithm, len(message.authentication.data))
        good = form == (AuthAlgorithm.HMAC_SHA1, 20) and data[_DIGEST] == hmac.digest(
            self.secret, zeroed, hashlib.sha1
        )
        return good and all(record.eid.prefix == self.eid for record in message.records)

    # -------------------------------------------------------------------------------- lookups

    def look_up(self, eid: IPAddress, wait_s: float = TIMEOUT_S) -> Record | None:
        """Return the mapping of an EID from the cache, or ask for it."""
        end = now() + wait_s
        while (record := self._cached(eid)) is None and now() < end:
            self._ask(Eid(host_prefix(eid)), None)
            self._hear(min(now() + RETRY_S, end), MapReply)
        return record

    def _cached(self, eid: IPAddress) -> Record | None:
        holding = [prefix for prefix in self.cache if eid in prefix]
        return self.cache[max(holding, key=lambda entry: entry.prefixlen)] if holding else None

    def _ask(self, eid: Eid, entry: IPNetwork | None) -> None:
        # Half of the real program's nonces have this bit.
        nonce = NOTIFIES | self._random.getrandbits(63)
        self._asked[nonce] = entry
        own = self.eid.network_address
        request = MapRequest(
            nonce,
            (self.address,),
            (RequestRecord(eid),),
            source_eid=Eid(host_prefix(own)),
            smr_invoked=entry is not None,
        )
        inner = own if own.version == eid.prefix.version else self.address
        target = eid.prefix.network_address
        self._send(encode(Encapsulated(inner, LISP_PORT, target, LISP_PORT, request)))

    def _replied(self, message: MapReply) -> bool:
        if message.nonce not in self._asked:
            return False
        entry = self._asked.pop(message.nonce)
        for record in message.records if entry is None else message.records[:1]:
            self._check(record)
            if entry is None or record.eid.prefix in self.cache:
                self.cache[record.eid.prefix] = record
        return True

    @staticmethod
    def _check(record: Record) -> None:
        if any(
            locator.key is not None or locator.form is not LocatorForm.PLAIN
            for locator in record.locators
        ):
            raise CrashError(f"a locator with a key: {record}")
        if record.ttl_minutes > MAX_TTL_MINUTES:
            raise CrashError(f"a TTL of {record.ttl_minutes} minutes")

    # ------------------------------------------------------------------------ solicit-requests

    def _requested(self, message: MapRequest) -> bool:
        if len(message.records) != 1:
            raise CrashError(f"{len(message.records)} records in a Map-Request")
        source = message.source_eid
        own = message.records[0].eid.prefix == self.eid
        if not message.smr or not own or source is None:
            return False
        held = [prefix for prefix in self.cache if source.prefix.network_address in prefix]
        if not held:
            return False
        self.solicited += 1
        self._renew(max(held, key=lambda prefix: prefix.prefixlen))
        return True

    def _renew(self, entry: IPNetwork) -> None:
        for _ in range(SMR_ATTEMPTS):
            self._ask(Eid(entry), entry)
            if self._hear(now() + RETRY_S, MapReply):
                return
        del self.cache[entry]

    # ----------------------------------------------------------------------------- the socket

    def until_solicited(self, wait_s: float = TIMEOUT_S) -> bool:
        """Wait for an SMR and handle it; return False on timeout."""
        return self._hear(now() + wait_s, MapRequest)

    def _hear(self, end: float, wanted: type) -> bool:
        """Handle messages until a valid ``wanted`` arrives; return False at the time ``end``."""
        while (left := end - now()) > 0 and select.select([self._socket], [], [], left)[0]:
            data = self._socket.recv(65535)
            message = decode(data)
            used = (
                (isinstance(message, MapNotify) and self._notified(data, message))
                or (isinstance(message, MapReply) and self._replied(message))
                or (isinstance(message, MapRequest) and self._requested(message))
            )
            if used and isinstance(message, wanted):
                return True
        return False

    def _send(self, data: bytes) -> None:
        self._socket.sendto(data, self.server)


def _blank() -> Authentication:
    return Authentication(0, AuthAlgorithm.HMAC_SHA1, bytes(20))
