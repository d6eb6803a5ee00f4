"""From a Map-Register to the command that is proposed, or the reason why it is refused.

Pure. The source address alone says which peer registers, for the control tunnel proves it; a plain
LISP client must prove itself by its LISP key as well. A peer registers prefixes inside those that
it was enrolled with, and its locators follow the RLOC rule: so that nobody aims the fleet at a
victim, each is the tunnel's own outer address, or an enrolled one. A host behind a NAT may be left
without any: a relay reaches it.
A peer asks for a relay by registering its own control address.

RFC 9301 has no negative answer to a Map-Register: what is refused is counted, and never answered.
"""

from collections.abc import Iterable, Iterator
from itertools import repeat

from msgspec import Struct

from wgmap.addresses import PRIVATE, IPAddress, prefix_to_bytes
from wgmap.lisp.auth import verify
from wgmap.lisp.codec import decode
from wgmap.lisp.messages import AuthAlgorithm, Locator, MapRegister, Record
from wgmap_cluster.responder.actions import RefusedError
from wgmap_cluster.state import commands, registration
from wgmap_cluster.state.commands import MAX_PREFIXES, Offer, Reason, Register
from wgmap_cluster.state.prefixes import covers, host
from wgmap_cluster.state.rows import MAX_LOCATORS, Peer
from wgmap_cluster.state.rows import Locator as Row
from wgmap_cluster.state.state import State

MAX_TTL_MINUTES = 60 * 24 * 31
WITHDRAWS = 0
_PRIVATE = tuple(map(prefix_to_bytes, PRIVATE))
_REFUSALS = {  # what is counted
    Reason.UNKNOWN_PEER: "unknown_source",
    Reason.NOT_FOUNDED: "unknown_source",
    Reason.REVOKED: "revoked",
    Reason.NOT_OWNER: "not_owner",
    Reason.DATA_KEY_TAKEN: "data_key_taken",
    Reason.LIMIT: "limit",
}


class Admitted(Struct, frozen=True):
    """A registration that may be proposed: its sender and content, and what is accepted of it."""

    peer: Peer
    message: MapRegister
    command: Register
    dropped: int  # locators that did not satisfy the RLOC rule


def refusal(reason: Reason) -> str:
    """Return what to count for what the state machine says."""
    return _REFUSALS.get(reason, "invalid")


def read(peer: Peer, datagram: bytes) -> MapRegister:
    """Read what a peer registers; raises RefusedError and CodecError."""
    message = decode(datagram)
    assert isinstance(message, MapRegister), "only those are read here"
    algorithm = message.authentication.algorithm
    if peer.lisp_key:
        legacy = peer.lisp_auth == AuthAlgorithm.HMAC_SHA1
        is_authentic = verify(datagram, message, peer.lisp_key, legacy_sha1=legacy)
    else:
        is_authentic = algorithm == AuthAlgorithm.NONE
    if not is_authentic:
        raise RefusedError("authentication", f"{peer.name}: algorithm {algorithm}")
    return message


def unproven(peer: Peer, message: MapRegister) -> set[IPAddress]:
    """Return the locators that are accepted only if the control tunnel comes from there."""
    addresses = [locator.address for record in message.records for locator in record.locators]
    return {address for address in addresses if not _inside(address, peer.allowed_endpoints)}


def admit(state: State, peer: Peer, message: MapRegister, outer: IPAddress | None) -> Admitted:
    """Check what a peer registers and build its command; raises RefusedError.

    ``outer`` is where the peer's control tunnel comes from at present; None: that is not known,
    and only enrolled locators are accepted.
    """
    name, records = peer.name, message.records
    if not 0 < len(records) <= MAX_PREFIXES:
        raise RefusedError("limit", f"{name}: {len(records)} records")
    instances = {record.eid.instance for record in records}
    keys = {locator.key or b"" for record in records for locator in record.locators} or {b""}
    if len(instances) > 1 or len(keys) > 1:
        raise RefusedError("invalid", f"{name}: several instances or keys in one registration")
    own = (host(peer.control_address),) if peer.control_key else ()
    allowed, overlay = (*peer.allowed_endpoints, *own), state.overlay(peer.instance)
    accepted = [tuple(_accepted(record, outer, allowed, overlay)) for record in records]
    offers = tuple(map(_offer, records, accepted))
    for record, offer in zip(records, offers, strict=True):
        if len(offer.locators) > MAX_LOCATORS:
            raise RefusedError("limit", name)
        if offer.ttl_minutes and not offer.locators and not any(map(_is_hidden, record.locators)):
            raise RefusedError("no_locator", name)
    command = Register(peer.control_address, message.nonce, instances.pop(), keys.pop(), offers)
    try:
        registration.find_peer(state, command)
    except commands.RefusedError as error:
        raise RefusedError(refusal(error.refused.reason), error.refused.detail) from error
    dropped = sum(len(record.locators) for record in records) - sum(map(len, accepted))
    return Admitted(peer, message, command, dropped)


def _offer(record: Record, locators: tuple[Row, ...]) -> Offer:
    prefix = prefix_to_bytes(record.eid.prefix)
    if record.ttl_minutes == WITHDRAWS:
        return Offer(prefix, (), WITHDRAWS)
    rows = tuple(dict.fromkeys(locators))  # in the order that the peer gave
    return Offer(prefix, rows, min(record.ttl_minutes, MAX_TTL_MINUTES))


def _accepted(
    record: Record, outer: IPAddress | None, allowed: Iterable[bytes], overlay: Iterable[bytes]
) -> Iterator[Row]:
    for locator in record.locators:
        address = locator.address
        if locator.key_revoked or not 0 < locator.port < 65536:
            continue
        if address.is_multicast or address.is_unspecified:
            continue
        if address == outer or _inside(address, allowed):
            yield _row(locator, overlay)


def _inside(address: IPAddress, prefixes: Iterable[bytes]) -> bool:
    return any(map(covers, prefixes, repeat(host(address.packed))))


def _is_hidden(locator: Locator) -> bool:
    """Say whether an agent has this locator behind a NAT."""
    return locator.key is not None and _inside(locator.private_address or locator.address, _PRIVATE)


def _row(locator: Locator, overlay: Iterable[bytes]) -> Row:
    """Keep of a private address only what can be one: other agents send packets there.

    In an overlay these would come out of the tunnels again.
    """
    private, inside = b"", locator.private_address
    if inside is not None and _inside(inside, _PRIVATE) and not _inside(inside, overlay):
        private = inside.packed
    return Row(locator.address.packed, locator.port, locator.priority, locator.weight, private)
