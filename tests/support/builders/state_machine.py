"""Builders for commands, and a driver that applies them to a bootstrapped state machine."""

import ipaddress
from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Any, NamedTuple

from msgspec.structs import replace

from support.builders.state_image import unchanged_if_small
from wgmap.addresses import control_address, prefix_to_bytes
from wgmap.identifiers import DEFAULT_TENANT, NO_PEER, PackedPrefix, PeerNumber, TenantId
from wgmap_cluster.replica.evaluation import evaluate
from wgmap_cluster.state import searches
from wgmap_cluster.state.commands import (
    Bootstrap,
    Command,
    Done,
    Enrol,
    Invite,
    JoinServer,
    NewPeer,
    Offer,
    Origin,
    Reason,
    Refused,
    Register,
    SetPeer,
    SetTenant,
    encode,
)
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.peers import first_revision
from wgmap_cluster.state.registration import Effect, classify, find_peer, sorted_mappings
from wgmap_cluster.state.rows import Locator, Mapping, Peer, Row, Server, ServerEndpoint
from wgmap_cluster.state.state import State

CONTROL = ipaddress.IPv6Network("fd77:676d:6170::/64")
CLUSTER_ID = b"c" * 16
ORIGIN = Origin("ms1", "root", "2026-11-22T18:00:00Z")


def prefix(text: str) -> PackedPrefix:
    return prefix_to_bytes(ipaddress.ip_network(text))


def key(number: int) -> bytes:
    return number.to_bytes(4, "little") * 8  # Other builders count in big-endian, so keys differ.


def address_of(control_key: bytes) -> bytes:
    return control_address(CONTROL, control_key).packed


def server(number: int, name: str = "") -> Server:
    return Server(
        name=name or f"ms{number}",
        mesh_key=key(200 + number),
        control_key=key(220 + number),
        endpoints=(ServerEndpoint(f"192.0.2.{number}", 51822),),
        mesh_port=51821,
        mesh_address=ipaddress.ip_address(f"fd77:6d65::{number}").packed,
        control_address=ipaddress.ip_address(f"fd77:676d:6170::{number}").packed,
    )


def bootstrap(servers: int = 3) -> Bootstrap:
    return Bootstrap(
        cluster_id=CLUSTER_ID,
        control_prefix=prefix(str(CONTROL)),
        overlay=(prefix("10.66.0.0/16"), prefix("fd66::/64")),
        servers=tuple(map(server, range(1, servers + 1))),
        origin=ORIGIN,
    )


def invite_server(name: str, invitation: str = "") -> Invite:
    """Return an invitation for a map server. Its ID is the name unless another is given."""
    invitation = invitation or name
    tunnel_key = sha256(invitation.encode()).digest()
    return Invite(
        invitation,
        name,
        DEFAULT_TENANT,
        PeerSpec(),
        (tunnel_key,),
        60,
        1,
        False,
        ORIGIN,
        for_server=True,
    )


def join_server(row: Server, invitation: str = "") -> JoinServer:
    """Return the request of a server with the keys and endpoints of ``row``."""
    return JoinServer(
        invitation or row.name, row.control_key, row.mesh_key, row.endpoints, row.mesh_port, ORIGIN
    )


def set_tenant(number: int, *overlay: str, **settings: Any) -> SetTenant:
    """Return the command that makes or changes a tenant. Without prefixes the overlay stays.

    Without a ``name``, tenant 7 is called "t7".
    """
    settings.setdefault("name", f"t{number}" if number else None)
    return SetTenant(TenantId(number), ORIGIN, tuple(map(prefix, overlay)) or None, **settings)


def enrol(name: str, number: int, *prefixes: str, tenant: int = 0) -> Enrol:
    return Enrol((new(name, number, *prefixes, tenant=tenant),), ORIGIN)


def new(name: str, number: int, *prefixes: str, tenant: int = 0) -> NewPeer:
    return NewPeer(name, TenantId(tenant), PeerSpec(tuple(map(prefix, prefixes))), key(number))


def revision(count: int, peer: int = 1) -> int:
    """Return the first, second or a later revision of the peer with this number."""
    return first_revision(CLUSTER_ID, PeerNumber(peer)) + count - 1


def set_peer(
    machine: Machine,
    name: str,
    *,
    new_name: str = "",
    control_key: bytes = b"",
    if_match: int | None = None,
    tenant: TenantId = DEFAULT_TENANT,
    move_to: TenantId | None = None,
    **settings: Any,
) -> SetPeer:
    """Return the command that changes some of a peer's current values; the peer need not exist."""
    peer = machine.state.peer(name, tenant) or Peer(
        NO_PEER, name, b"", b"", DEFAULT_TENANT, PeerSpec()
    )
    spec = replace(peer.spec, **settings)
    control_key = control_key or peer.control_key
    return SetPeer(peer.number, new_name or name, control_key, spec, ORIGIN, if_match, move_to)


def load_snapshot(machine: Machine, chunks: Iterable[bytes]) -> None:
    """Replace a machine's state at once. Raises SnapshotError, and then changes nothing."""
    install = machine.load(iter(chunks))
    install()


def locator(address: str = "192.0.2.11", port: int = 51820) -> Locator:
    return Locator(ipaddress.ip_address(address).packed, port, 1, 100)


def register(
    number: int,
    nonce: int,
    *prefixes: str,
    data: int = 0,
    ttl: int = 60,
    at: str = "192.0.2.11",
    tenant: TenantId = DEFAULT_TENANT,
) -> Register:
    return Register(
        control_address=address_of(key(number)),
        nonce=nonce,
        tenant=tenant,
        data_key=key(data or 100 - number),
        offers=tuple(Offer(prefix(each), (locator(at),), ttl) for each in prefixes),
    )


def completed(state: State, command: Command) -> Command:
    """Return a command with the results of the searches that precede its proposal."""
    search = searches.complete(state, command)
    while (result := searches.advance(search)) is None:
        pass
    return result


def entry_for(machine: Machine, data: bytes) -> tuple[bytes, Done | Refused]:
    """Return the log entry and the result of an encoded command."""
    entry, [result] = evaluate(machine, "ms1", [data])
    assert not isinstance(result, Refused) or result.reason is not Reason.BUG, result
    return entry, result


def commit(machine: Machine, index: int, data: bytes) -> Done | Refused:
    """Turn an encoded command into a log entry, and apply that at a log index."""
    entry, result = entry_for(machine, data)
    assert machine.apply(index, entry)
    return result


class Registered(NamedTuple):
    """The classification of a registration, and its peer's state afterwards."""

    peer: int
    effect: Effect
    nonce: int
    mappings: tuple[Mapping, ...]


class Driver:
    """Applies commands to a machine, one index after another, and checks each rollback."""

    def __init__(self, *, founded: bool = True) -> None:
        self.machine = Machine()
        self.log: list[bytes] = []  # the commands
        self.entries: list[bytes] = []
        if founded:
            self.done(bootstrap())

    def apply(self, command: Command) -> Done | Refused:
        return self.apply_bytes(encode(completed(self.machine.state, command)))

    def apply_bytes(self, data: bytes) -> Done | Refused:
        self.log.append(data)
        with unchanged_if_small(self.machine.state):
            entry, result = entry_for(self.machine, data)
        self.entries.append(entry)
        assert self.machine.apply(len(self.log), entry)
        return result

    def changed(self) -> Sequence[Row]:
        """Return the rows that the last command changed."""
        change = self.machine.changes.since(len(self.log) - 1)
        assert change is not None
        return change.rows

    def done(self, command: Command) -> Done:
        result = self.apply(command)
        assert isinstance(result, Done), result
        return result

    def registered(self, command: Register) -> Registered:
        """Apply a registration; return its classification and its peer's state afterwards."""
        state = self.machine.state
        peer = find_peer(state, command)
        effect = classify(state, peer, command)
        self.done(command)
        last = state.registrations[peer.number]
        return Registered(peer.number, effect, last.nonce, sorted_mappings(state, peer.number))

    def refused(self, command: Command) -> Reason:
        result = self.apply(command)
        assert isinstance(result, Refused), result
        assert not self.changed()
        return result.reason
