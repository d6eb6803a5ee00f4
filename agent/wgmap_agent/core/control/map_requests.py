"""Encodes this agent's Map-Requests (RFC 9301, section 5.2).

A first packet waits for its request, and the general encoder is slow. So it encodes one template
for each kind of request, and later requests only fill in the nonce and the EID's address.
"""

from ipaddress import ip_network
from typing import NamedTuple

from wgmap.addresses import IPNetwork, host_prefix
from wgmap.lisp import codec
from wgmap.lisp.messages import Eid, MapRequest, RequestRecord
from wgmap.lisp.sync_token import UNKNOWN, SyncToken
from wgmap_agent.core.nonces import SEQUENCE_BITS, Purpose, purpose_of
from wgmap_agent.core.types import Identity

_NONCE_OFFSET = 4
_NONCE_BYTES = 8
_BLANK_TOKEN = SyncToken(UNKNOWN, 0)
_EXAMPLE_HOSTS = (ip_network("192.0.2.1/32"), ip_network("2001:db8::1/128"))


class _Template(NamedTuple):
    """The constant parts of a Map-Request."""

    before_nonce: bytes
    before_address: bytes
    after_address: bytes


class RequestEncoder:
    """Encodes this host's Map-Requests."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._templates: dict[tuple[int, int, Purpose], _Template] = {}
        for host in _EXAMPLE_HOSTS:  # The first contact must not wait for its template either.
            self.encode(host, Purpose.CONTACT << SEQUENCE_BITS)

    def encode(self, prefix: IPNetwork, nonce: int) -> bytes:
        """Return the bytes of a Map-Request for a prefix, filled in from a cached template."""
        address = prefix.network_address.packed
        kind = len(address), prefix.prefixlen, purpose_of(nonce)
        template = self._templates.get(kind)
        if template is None:
            template = self._templates[kind] = self._make_template(prefix, nonce)
        before_nonce, before_address, after_address = template
        return (
            before_nonce + nonce.to_bytes(_NONCE_BYTES) + before_address + address + after_address
        )

    def build(self, prefix: IPNetwork, nonce: int) -> MapRequest:
        """Return the Map-Request for a prefix. ``Servers.send`` fills in its blank sync token."""
        return MapRequest(
            nonce,
            itr_rlocs=(self._identity.control_address,),
            records=(RequestRecord(Eid(prefix, self._identity.tenant)),),
            source_eid=self._source_eid(prefix.version),
            smr_invoked=purpose_of(nonce) is Purpose.REVALIDATE,
            xtr=_BLANK_TOKEN.xtr(),
        )

    def _source_eid(self, version: int) -> Eid | None:
        """Return one of our overlay addresses of an IP version, or None if we have none."""
        for prefix in reversed(self._identity.prefixes):
            if prefix.version == version:
                first_host = prefix[1] if prefix.num_addresses > 2 else prefix[0]
                return Eid(host_prefix(first_host), self._identity.tenant)
        return None

    def _make_template(self, prefix: IPNetwork, nonce: int) -> _Template:
        datagram = codec.encode(self.build(prefix, nonce))
        token = _BLANK_TOKEN.encode()
        # The message ends with the EID's address and the token.
        header = datagram.removesuffix(prefix.network_address.packed + token)
        return _Template(header[:_NONCE_OFFSET], header[_NONCE_OFFSET + _NONCE_BYTES :], token)
