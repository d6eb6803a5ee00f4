"""DNS queries (RFC 1035) for the names of peers, which agents send to map servers.

``NAME.wgmap`` resolves to a peer's addresses. An agent may use another domain on its own host.
"""

import dns.message
import dns.name
from dns.edns import OptionType
from dns.exception import FormError

DOMAIN = dns.name.from_text("wgmap.")
DNS_PORT = 53
# An EDNS option for local use (RFC 6891, section 9), with the nonce of a contact. It makes the
# query a lookup of the named peer as well (ADR 30).
CONTACT_OPTION = OptionType.make(65001)
NONCE_BYTES = 8
MAX_BYTES = 512  # of a message over UDP without extensions (RFC 1035, section 4.2.1)
MAX_ADDRESSES = 8  # of one peer in each family; this many fit into MAX_BYTES with the longest name
_QDCOUNT = slice(4, 6)  # in the header (RFC 1035, section 4.1.1)
_ARCOUNT = slice(10, 12)


def read_query(data: bytes) -> dns.message.Message:
    """Parse a query with exactly one question (RFC 9619). Raises DNSException or ValueError.

    Its records are skipped: compressed names point to each other, and a datagram full of them would
    take a third of a second to parse.
    """
    if len(data) > MAX_BYTES:
        raise FormError
    if data[_QDCOUNT] != b"\x00\x01":
        raise FormError
    query = dns.message.from_wire(data, question_only=True)
    if any(data[_ARCOUNT]):  # The additional record of a query is EDNS (RFC 6891).
        query.use_edns()
    return query
