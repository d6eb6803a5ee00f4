"""The addresses and LISP messages of simulated hosts.

A message is a copy of its tenant's template, since the codec is slow.
"""

from functools import cache
from ipaddress import IPv4Address, IPv6Address, IPv6Network

from bench.support.clients.members import OVERLAY, PORT, Member
from wgmap.addresses import Endpoint, IPNetwork, host_prefix
from wgmap.identifiers import TenantId
from wgmap.lisp import codec
from wgmap.lisp.messages import Eid, Locator, MapRegister, MapRequest, Record, RequestRecord
from wgmap.lisp.sync_token import UNKNOWN, SyncToken
from wgmap.protocol.nat_probe import COOKIE_BYTES, SALT_BYTES, Proof, encode_proofs
from wgmap.wg.keys import PublicKey
from wgmap_chaos.lab.topology import CONTROL_PREFIX
from wgmap_chaos.workloads.lisp import NONCE, TTL_MINUTES, as_authentication

HOSTS_PER_TENANT = 100
OVERLAY6 = IPv6Network("fd66::1:0:0/96")
PRIVATE_ADDRESS = IPv4Address("192.168.1.2")  # of each host, behind its own NAT

# These placeholders are replaced in each copy.
_CONTROL = IPv6Address(b"control address.")
_EID4 = IPv4Address(b"eid4")
_EID6 = IPv6Address(b"overlay address.")
_PEER = IPv4Address(b"peer")
_ADDRESS = IPv4Address(b"rloc")
_PROOF = Proof(Endpoint(IPv4Address(b"seen"), PORT), bytes(SALT_BYTES), bytes(COOKIE_BYTES))
_ENCODED_PROOF = encode_proofs([_PROOF])
_TOKEN = SyncToken(UNKNOWN, 0).xtr()


class Host:
    """A simulated host: in a named tenant, with two overlay addresses, behind a NAT.

    Its messages have a blank sync token.
    """

    def __init__(self, member: Member) -> None:
        self.member = member
        self.tenant = 1 + member.number // HOSTS_PER_TENANT  # the instance ID
        self.eid4 = OVERLAY[member.number % HOSTS_PER_TENANT]  # All tenants use the same ones.
        self.eid6 = OVERLAY6[member.number]

    def request_for_servers(self, nonce: int) -> bytes:
        """Return the Map-Request for the list of servers."""
        return self._fill_in(_request_for_servers(self.tenant, CONTROL_PREFIX), nonce)

    def ping(self, server: IPv6Address, nonce: int) -> bytes:
        """Return the Map-Request for a server's control address."""
        return self._fill_in(_request_for_servers(self.tenant, host_prefix(server)), nonce)

    def request_for_peer(self, peer: "Host", nonce: int) -> bytes:
        """Return the Map-Request for the IPv4 address of a host in the same tenant."""
        request = _request_for_peer(self.tenant).replace(_PEER.packed, peer.eid4.packed)
        return self._fill_in(request, nonce)

    def map_register(self, address: IPv4Address, nonce: int, proof: Proof | None) -> bytes:
        """Return the Map-Register of both overlay addresses at the NAT's public address."""
        message = _map_register(self.tenant, has_proof=proof is not None)
        message = message.replace(_ADDRESS.packed, address.packed)
        if proof:
            message = message.replace(_ENCODED_PROOF, encode_proofs([proof]))
        return self._fill_in(message, nonce)

    def _fill_in(self, template: bytes, nonce: int) -> bytes:
        message = template.replace(_EID4.packed, self.eid4.packed)
        message = message.replace(_EID6.packed, self.eid6.packed)
        message = message.replace(_CONTROL.packed, self.member.control_address.packed)
        return message[: NONCE.start] + nonce.to_bytes(8) + message[NONCE.stop :]


@cache
def _request_for_servers(tenant: int, prefix: IPNetwork) -> bytes:
    records = (RequestRecord(Eid(prefix, TenantId(tenant))),)
    source = Eid(host_prefix(_EID6), TenantId(tenant))
    return codec.encode(MapRequest(0, (_CONTROL,), records, source, xtr=_TOKEN))


@cache
def _request_for_peer(tenant: int) -> bytes:
    records = (RequestRecord(Eid(host_prefix(_PEER), TenantId(tenant))),)
    source = Eid(host_prefix(_EID4), TenantId(tenant))
    return codec.encode(MapRequest(0, (_CONTROL,), records, source, xtr=_TOKEN))


@cache
def _map_register(tenant: int, *, has_proof: bool) -> bytes:
    # No peer uses the data key, so any bytes that no other agent has will do.
    key = PublicKey(2 * _EID6.packed)
    locator = Locator(_ADDRESS, PORT, key, local=True, private_address=PRIVATE_ADDRESS)
    records = tuple(
        Record(Eid(host_prefix(eid), TenantId(tenant)), (locator,), TTL_MINUTES)
        for eid in (_EID4, _EID6)
    )
    authentication = as_authentication([_PROOF] if has_proof else [])
    return codec.encode(MapRegister(0, records, authentication, xtr=_TOKEN))
