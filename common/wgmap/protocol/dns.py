"""Names of peers in DNS (RFC 1035), as agents ask map servers for them.

``NAME.wgmap`` has a peer's addresses. An agent may use another domain on its host.
"""

import dns.message
import dns.name
from dns.exception import FormError

DOMAIN = dns.name.from_text("wgmap.")
DNS_PORT = 53
MAX_BYTES = 512  # of a message over UDP without extensions (RFC 1035, section 4.2.1)
MAX_ADDRESSES = 8  # of a peer, in each family: they fit into that, behind the longest name


def read_query(data: bytes) -> dns.message.Message:
    """Read a query for one name (RFC 9619), and none of its records; DNSException, ValueError.

    Names point to each other, so a datagram full of them would take a third of a second.
    """
    if len(data) > MAX_BYTES:
        raise FormError
    if data[4:6] != b"\x00\x01":  # QDCOUNT (RFC 1035, section 4.1.1)
        raise FormError
    query = dns.message.from_wire(data, question_only=True)
    if any(data[10:12]):  # ARCOUNT: in a query, that is EDNS (RFC 6891)
        query.use_edns()
    return query
