"""The LISP messages of simulated agents. They are copies of templates, since the codec is slow."""

from ipaddress import IPv4Address, IPv6Address

from bench.support.clients.members import PORT
from wgmap.addresses import Endpoint, host_prefix
from wgmap.lisp import codec
from wgmap.lisp.messages import Eid, Locator, MapRegister, MapRequest, Record, RequestRecord
from wgmap.lisp.sync_token import UNKNOWN, SyncToken
from wgmap.protocol.nat_probe import COOKIE_BYTES, SALT_BYTES, Proof, encode_proofs
from wgmap.wg.keys import PublicKey
from wgmap_chaos.lab.topology import CONTROL_PREFIX
from wgmap_chaos.workloads.lisp import NONCE, TTL_MINUTES, as_authentication

# These placeholders are replaced in each copy.
_CONTROL = IPv6Address(b"control address.")
_EID = IPv6Address(b"overlay address.")
_ADDRESS = IPv4Address(b"rloc")
_PROOF = Proof(Endpoint(IPv4Address(b"seen"), PORT), bytes(SALT_BYTES), bytes(COOKIE_BYTES))
_ENCODED_PROOF = encode_proofs([_PROOF])

_TOKEN = SyncToken(UNKNOWN, 0).xtr()
_SOURCE = Eid(host_prefix(_EID))
_REQUEST = codec.encode(
    MapRequest(0, (_CONTROL,), (RequestRecord(Eid(CONTROL_PREFIX)),), _SOURCE, xtr=_TOKEN)
)
# No peer uses the data key, so any bytes that no other agent has will do.
_LOCATOR = Locator(_ADDRESS, PORT, PublicKey(2 * _EID.packed), local=True)
_RECORDS = (Record(_SOURCE, (_LOCATOR,), TTL_MINUTES),)
_REGISTER = codec.encode(MapRegister(0, _RECORDS, as_authentication([]), xtr=_TOKEN))
_REGISTER_WITH_PROOF = codec.encode(
    MapRegister(0, _RECORDS, as_authentication([_PROOF]), xtr=_TOKEN)
)


def request_for_servers(control: IPv6Address, eid: IPv6Address, nonce: int) -> bytes:
    """Return the Map-Request for the list of servers, with a blank sync token."""
    request = _REQUEST.replace(_CONTROL.packed, control.packed).replace(_EID.packed, eid.packed)
    return _with_nonce(request, nonce)


def map_register(eid: IPv6Address, address: IPv4Address, nonce: int, proof: Proof | None) -> bytes:
    """Return the Map-Register of one address at one endpoint, with a blank sync token."""
    message = _REGISTER_WITH_PROOF if proof else _REGISTER
    message = message.replace(_ADDRESS.packed, address.packed).replace(_EID.packed, eid.packed)
    if proof:
        message = message.replace(_ENCODED_PROOF, encode_proofs([proof]))
    return _with_nonce(message, nonce)


def _with_nonce(message: bytes, nonce: int) -> bytes:
    return message[: NONCE.start] + nonce.to_bytes(8) + message[NONCE.stop :]
