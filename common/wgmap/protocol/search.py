"""The search for a cluster's current servers, by a host that knows none of their keys (ADR 20).

If all servers were replaced while a host was off, none of its control tunnels comes up, although an
address or name may still lead to the cluster. But the host has a *cluster key* (``cluster_key``),
and each such key signs its successor. So it asks for the successors of its key, and then for the
list of servers, which the current key signs.

The host sends queries to the control ports that it knows, outside any tunnel. WireGuard owns those
ports, and drops these message types::

    0                   1                   2                   3
    0 1 2 3 4 5 6 7 8 9 0 1 2 3 4 5 6 7 8 9 0 1 2 3 4 5 6 7 8 9 0 1
   +---------------+-----------------------------------------------+
   | 0xE8 or 0xE9  |                       0                       |  query or answer
   +---------------+-----------------------------------------------+
   |             Number of the asker's ``ClusterKey``              |
   |                        Nonce (96 bits)                        |  an answer has the query's
   |                 Content, and a tag (128 bits)                 |  AES-256-GCM-SIV
   +---------------------------------------------------------------+

The cipher's key is derived from the asker's public cluster key, so an outsider can neither ask nor
read. A query's content is an offset (16 bits), padded so that no answer is longer. An answer's
content is one of two pages:

- ``0``, then up to MAX_LINKS_PER_PAGE successors of the asker's key: number (32 bits), public key
  and signature. The host asks again with the last of them.
- ``1``, if the asker's key is the current one: a hash (64 bits) and the length (16 bits) of the
  list of servers, the offset, a signature, and the list from that offset on. The list is a msgpack
  array of ``InvitedServer``. The signature also covers the query's header, and so its nonce.
"""

import struct
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from hashlib import blake2s
from itertools import islice
from typing import Annotated, NamedTuple

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV
from msgspec import Meta

from wgmap.addresses import Endpoint
from wgmap.protocol.cluster_key import KEY_BYTES, SIGNATURE_BYTES, ClusterKey, KeyLink, sign
from wgmap.protocol.joining import InvitedServer, check_server

QUERY = 0xE8  # message types
ANSWER = 0xE9
QUERY_BYTES = 1200  # With the headers of IPv6 and UDP, this fits into 1,280 bytes.
NONCE_BYTES = 12
MAX_SERVERS = 32
MAX_LINKS = 1024  # that a host follows at one endpoint
RESEND_S = 0.75
# A search goes on for this long after the last valid answer, so that the fastest server cannot
# decide it alone.
WINDOW_S = 3.0
MAX_SEARCH_S = 30.0
_LINKS_PAGE = b"\x00"
_SERVERS_PAGE = b"\x01"
_CIPHER_LABEL = b"wgmap search"
_SERVERS_LABEL = b"wgmap servers"
_TAG_BYTES = 16
_DIGEST_BYTES = 8
_HEADER = struct.Struct(f"!B3xI{NONCE_BYTES}s")
_LINK = struct.Struct(f"!I{KEY_BYTES}s{SIGNATURE_BYTES}s")
_POSITION = struct.Struct(f"!{_DIGEST_BYTES}sHH")  # the list's hash and length, and the offset
_CONTENT_BYTES = QUERY_BYTES - _HEADER.size - _TAG_BYTES
_CHUNK_BYTES = _CONTENT_BYTES - len(_SERVERS_PAGE) - _POSITION.size - SIGNATURE_BYTES
MAX_LINKS_PER_PAGE = (_CONTENT_BYTES - len(_LINKS_PAGE)) // _LINK.size
_SERVER_LIST = msgspec.msgpack.Decoder(
    Annotated[tuple[InvitedServer, ...], Meta(min_length=1, max_length=MAX_SERVERS)]
)


class Query(NamedTuple):
    """A host's query for newer cluster keys than its own or, if none, the current map servers."""

    key: ClusterKey
    nonce: bytes
    offset: int = 0  # in the encoded list of servers

    def encode(self) -> bytes:
        """Encode the search query as an encrypted datagram, padded to QUERY_BYTES."""
        return self.seal(QUERY, self.offset.to_bytes(2).ljust(_CONTENT_BYTES, b"\0"))

    def header(self, kind: int) -> bytes:
        """Return the header of this query (QUERY) or of its answer (ANSWER)."""
        return _HEADER.pack(kind, self.key.number, self.nonce)

    def seal(self, kind: int, content: bytes) -> bytes:
        """Encrypt ``content``, and return it as the datagram of this query or of its answer."""
        header = self.header(kind)
        return header + self._cipher().encrypt(self.nonce, content, header)

    def unseal(self, kind: int, data: bytes) -> bytes | None:
        """Decrypt a datagram that ``seal`` has made; return None for any other datagram."""
        try:
            return self._cipher().decrypt(self.nonce, data[_HEADER.size :], self.header(kind))
        except InvalidTag:
            return None

    def _cipher(self) -> AESGCMSIV:
        return AESGCMSIV(blake2s(_CIPHER_LABEL + self.key.public).digest())


# ------------------------------------------------------------------------------- a server's side


def read_query(data: bytes, find_key: Callable[[int], ClusterKey | None]) -> Query | None:
    """Decrypt a search query; return None unless ``find_key`` knows its cluster key."""
    if len(data) != QUERY_BYTES:
        return None
    kind, number, nonce = _HEADER.unpack_from(data)
    key = find_key(number)
    if kind != QUERY or key is None:
        return None
    content = Query(key, nonce).unseal(QUERY, data)
    return None if content is None else Query(key, nonce, int.from_bytes(content[:2]))


def answer_with_links(query: Query, successors: Iterable[KeyLink]) -> bytes:
    """Encode an answer with the next cluster keys after the querier's, each one signed."""
    page = islice(successors, MAX_LINKS_PER_PAGE)
    links = b"".join(_LINK.pack(*link.key, link.signature) for link in page)
    return query.seal(ANSWER, _LINKS_PAGE + links)


def answer_with_servers(query: Query, secret: bytes, servers: Sequence[InvitedServer]) -> bytes:
    """Encode a signed page of the list of map servers, as the answer to a host's search query.

    The query must name the cluster's current key, whose private key is ``secret``.
    """
    listing = msgspec.msgpack.encode(servers)
    digest = blake2s(listing, digest_size=_DIGEST_BYTES).digest()
    position = _POSITION.pack(digest, len(listing), query.offset)
    chunk = listing[query.offset : query.offset + _CHUNK_BYTES]
    signature = sign(secret, _SERVERS_LABEL + query.header(QUERY) + position + chunk)
    return query.seal(ANSWER, _SERVERS_PAGE + position + signature + chunk)


# --------------------------------------------------------------------------------- a host's side


class Found(NamedTuple):
    """The result of a search: the cluster's current key, and its servers."""

    key: ClusterKey
    servers: tuple[InvitedServer, ...]


class ForkError(Exception):
    """A search for the map servers got conflicting key rotations from two endpoints.

    One endpoint is an impostor with an old private cluster key, such as a removed server, and the
    host cannot tell which. The message is for the user.
    """


@dataclass(slots=True, eq=False)
class _Conversation:
    """The key chain and server list received from one endpoint. Invalid pages raise ValueError."""

    endpoint: Endpoint
    chain: list[ClusterKey]  # from the host's own key on
    digest: bytes = b""  # of the list of servers that is being read
    listing: bytes = b""  # the start of that list
    servers: tuple[InvitedServer, ...] = ()  # once the list is complete

    def read_page(self, query: Query, content: bytes) -> None:
        if content.startswith(_LINKS_PAGE):
            self._read_links(content.removeprefix(_LINKS_PAGE))
        elif content.startswith(_SERVERS_PAGE):
            self._read_servers(query, content.removeprefix(_SERVERS_PAGE))
        else:
            raise ValueError("an unknown kind of page")

    def _read_links(self, page: bytes) -> None:
        if not page or len(page) % _LINK.size or len(self.chain) > MAX_LINKS:
            raise ValueError("not a page of links")
        self.listing = b""
        for number, public, signature in _LINK.iter_unpack(page):
            link = KeyLink(ClusterKey(number, public), signature)
            if not link.follows(self.chain[-1]):
                raise ValueError("a key without its predecessor's signature")
            self.chain.append(link.key)

    def _read_servers(self, query: Query, page: bytes) -> None:
        chunk_start = _POSITION.size + SIGNATURE_BYTES
        position = page[: _POSITION.size]
        signature = page[_POSITION.size : chunk_start]
        chunk = page[chunk_start:]
        signed = _SERVERS_LABEL + query.header(QUERY) + position + chunk
        if len(page) < chunk_start or not query.key.has_signed(signed, signature):
            raise ValueError("a list without the key's signature")
        digest, length, offset = _POSITION.unpack(position)
        if offset != len(self.listing):
            raise ValueError("another chunk than was requested")
        if offset and digest != self.digest:  # The list has changed between two pages.
            self.listing = b""
            return
        self.digest = digest
        self.listing += chunk
        if len(self.listing) >= length:
            servers = _SERVER_LIST.decode(self.listing)
            for server in servers:
                check_server(server)
            self.servers = servers


class Search:
    """One search for the cluster's current servers, at several endpoints. No I/O.

    The caller sends ``queries`` at once and then every RESEND_S, passes answers to ``on_answer``,
    and takes the ``result`` at ``ends_at``.

    Attributes:
        ends_at: The time at which the search is over. Valid answers postpone it.
        is_answered: Whether any endpoint has given a valid answer.
    """

    def __init__(
        self,
        now: float,
        key: ClusterKey,
        endpoints: Iterable[Endpoint],
        random_bytes: Callable[[int], bytes],
    ) -> None:
        """Prepare a search for the cluster's current map servers at these endpoints.

        ``key`` is the latest cluster key that the host knows. ``random_bytes`` must be
        unpredictable.
        """
        self.ends_at = now + WINDOW_S
        self.is_answered = False
        self._latest_end = now + MAX_SEARCH_S
        self._random_bytes = random_bytes
        self._conversations = [_Conversation(each, [key]) for each in dict.fromkeys(endpoints)]
        # Unanswered queries, by the header of their answer. Each endpoint has a nonce of its own,
        # so none can answer for another.
        self._pending: dict[bytes, tuple[_Conversation, Query]] = {}
        for conversation in self._conversations:
            self._ask(conversation)

    def queries(self) -> list[tuple[Endpoint, bytes]]:
        """Return the queries that have no answer yet, with their destinations."""
        return [(asked.endpoint, query.encode()) for asked, query in self._pending.values()]

    def on_answer(self, now: float, data: bytes) -> list[tuple[Endpoint, bytes]]:
        """Process a received datagram, and return the next query to that endpoint, if any."""
        header = data[: _HEADER.size]
        if header not in self._pending or len(data) > QUERY_BYTES:
            return []
        conversation, query = self._pending[header]
        content = query.unseal(ANSWER, data)
        if content is None:
            return []
        del self._pending[header]
        try:
            conversation.read_page(query, content)
        except (ValueError, RecursionError):
            return []  # The endpoint is not asked again, so it cannot make us verify without end.
        self.is_answered = True
        self.ends_at = min(now + WINDOW_S, self._latest_end)
        if conversation.servers:
            return []
        return [(conversation.endpoint, self._ask(conversation).encode())]

    def result(self) -> Found | None:
        """Return the newest cluster key and the list of map servers that it signed, or None.

        A list signed by an older key is never used, because a removed server knows that key. If two
        endpoints' key chains conflict, ForkError is raised: the longer one need not be the true
        one, because a removed server can sign as many keys as it likes.
        """
        if not self._conversations:
            return None
        longest = max(self._conversations, key=lambda each: (len(each.chain), bool(each.servers)))
        for other in self._conversations:
            if other.chain != longest.chain[: len(other.chain)]:
                raise ForkError(
                    f"{longest.endpoint} and {other.endpoint} both claim to be the cluster;"
                    " one of them may be a map server that was removed"
                )
        return Found(longest.chain[-1], longest.servers) if longest.servers else None

    def _ask(self, conversation: _Conversation) -> Query:
        nonce = self._random_bytes(NONCE_BYTES)
        query = Query(conversation.chain[-1], nonce, len(conversation.listing))
        self._pending[query.header(ANSWER)] = conversation, query
        return query
