"""Checks DNS responses in a signed tenant: one certificate must have both the name and address.

No certificate can prove that a name does not exist, so a response without records is accepted.
"""

from collections.abc import Collection
from ipaddress import ip_address

import dns.name
import dns.reversename
from dns.exception import DNSException
from dns.message import Message
from dns.name import Name
from dns.rdata import Rdata
from dns.rdtypes.ANY.PTR import PTR

from wgmap.addresses import host_prefix, prefix_to_bytes
from wgmap.protocol.dns import DOMAIN
from wgmap.protocol.trust import DNS_TYPE, Certificate, RejectionReason, Trust, UntrustedError

MAX_TTL_S = 30  # The caches of clients must not outlive a certificate by more than this.


def check(trust: Trust, name: Name, records: Collection[Rdata], response: Message) -> None:
    """Raise UntrustedError unless the response's certificate covers all these DNS records."""
    rrsets = (rrset for rrset in response.authority if rrset.rdtype == DNS_TYPE)
    signed = next((record.to_wire() for rrset in rrsets for record in rrset), None)
    certificate = trust.peer(signed or b"").certificate
    for record in records:
        try:
            _check_record(certificate, name, record)
        except DNSException as error:  # such as a PTR record for a name that is no address
            raise UntrustedError(RejectionReason.OTHER_NAME) from error


def _check_record(certificate: Certificate, name: Name, record: Rdata) -> None:
    if isinstance(record, PTR):
        peer_name = record.target
        address = dns.reversename.to_address(name)
    else:
        peer_name = name
        address = record.to_text()
    # As an absolute name, "db.wgmap." would pass for the peer "db".
    if peer_name != dns.name.from_text(f"{certificate.name}.{DOMAIN}"):
        raise UntrustedError(RejectionReason.OTHER_NAME)
    # An address inside a certified network is not enough: a group's pool has those of its devices.
    if prefix_to_bytes(host_prefix(ip_address(address))) not in certificate.prefixes:
        raise UntrustedError(RejectionReason.UNCERTIFIED_PREFIX)
