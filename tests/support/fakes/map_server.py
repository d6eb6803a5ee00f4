"""A fake map server for testing agents. It runs in the test's event loop.

It speaks LISP on port 4342 of a real WireGuard control interface in a namespace. It stores
registrations and answers lookups with all prefixes of a peer. It notifies the destination of a
lookup if the nonce asks for that, and subscribers of changes, until they acknowledge. Like a real
server it rejects foreign prefixes and old nonces. It answers probes, but accepts every endpoint, as
if an operator had allowed them all. It ignores reports, and so assigns no settings.
"""

import asyncio
import ipaddress
import itertools
import socket
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import IPv6Address

from support.fakes.reflector import reflect
from support.netns import WIREGUARD_SOCKETS, Namespace, Netbed
from support.waiting import wait_until
from wgmap import addresses
from wgmap.addresses import Endpoint, IPNetwork
from wgmap.lisp import codec
from wgmap.lisp.messages import (
    BEGINS,
    LISP_PORT,
    NOTIFIES,
    Action,
    MapNotify,
    MapNotifyAck,
    MapRegister,
    MapReply,
    MapRequest,
    Message,
    Record,
)
from wgmap.net import rawport, udp
from wgmap.protocol import following, nat_probe, parts
from wgmap.wg.keys import PrivateKey, PublicKey

CONTROL_PREFIX = ipaddress.IPv6Network("fd77:676d:6170::/64")
CONTROL_PORT = 51822


@dataclass
class Enrolled:
    """A peer that may register."""

    address: IPv6Address
    prefixes: tuple[IPNetwork, ...]
    nonce: int = 0
    version: int = 0
    records: tuple[Record, ...] = ()
    subscribers: set[IPv6Address] = field(default_factory=set)


class MapServer:
    """One map server in a namespace."""

    def __init__(self, bed: Netbed, namespace: Namespace, name: str, endpoint: Endpoint) -> None:
        self.name = name
        self.namespace = namespace
        self.endpoint = endpoint
        self.key = PrivateKey.generate()
        self.address = addresses.control_address(CONTROL_PREFIX, self.key.public)
        self.interface = bed.name(f"m{name[-1]}")
        self.peers: dict[IPv6Address, Enrolled] = {}
        self.registers = 0
        self.requests: list[IPNetwork] = []
        self.push_delay_s = 0.0
        self.silent = False
        self._nonces = itertools.count(1 << 40)
        self._acknowledged: dict[tuple[IPv6Address, int], asyncio.Event] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._reassembly = parts.Reassembly()
        self._make_tunnel(bed)
        with namespace.entered():
            self._socket = udp.open_socket(self.address, LISP_PORT, self.interface)
            self._probe_sockets = [
                rawport.open_raw(family, endpoint.port, (nat_probe.PROBE,), 1 << 16)
                for family in (socket.AF_INET, socket.AF_INET6)
            ]

    def start(self) -> None:
        """Serve on the running loop."""
        asyncio.get_running_loop().add_reader(self._socket, self._drain)
        for raw in self._probe_sockets:
            asyncio.get_running_loop().add_reader(raw, self._answer_probe, raw)

    async def close(self) -> None:
        """Stop serving."""
        asyncio.get_running_loop().remove_reader(self._socket)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._socket.close()
        for raw in self._probe_sockets:
            asyncio.get_running_loop().remove_reader(raw)
            raw.close()

    def enrol(self, control_key: PublicKey, prefixes: Iterable[IPNetwork]) -> Enrolled:
        """Accept a control tunnel and its prefixes."""
        address = addresses.control_address(CONTROL_PREFIX, control_key)
        self.peers[address] = Enrolled(address, tuple(prefixes))
        self._wg("peer", str(control_key), "allowed-ips", f"{address}/128")
        return self.peers[address]

    def push(self, peer: Enrolled, records: tuple[Record, ...], nonce: int | None = None) -> None:
        """Push records to a peer until it acknowledges."""
        self._push(peer.address, records, next(self._nonces) if nonce is None else nonce)

    def locators(self, peer: Enrolled) -> set[str]:
        """Return the underlay addresses that a peer registered."""
        return {str(locator.address) for record in peer.records for locator in record.locators}

    def _make_tunnel(self, bed: Netbed) -> None:
        quiet = "WG_PROCESS_FOREGROUND=1"  # This keeps wireguard-go's banner out of test reports.
        bed.popen(self.namespace, "env", quiet, "wireguard-go", "-f", self.interface)
        path = WIREGUARD_SOCKETS / f"{self.interface}.sock"
        wait_until(path.exists, f"{self.interface} made")
        self._wg("listen-port", str(self.endpoint.port), "private-key", "/dev/stdin")
        namespace = self.namespace
        namespace.ip("addr", "add", f"{self.address}/128", "dev", self.interface, "nodad")
        namespace.ip("link", "set", self.interface, "up")
        namespace.ip("route", "add", str(CONTROL_PREFIX), "dev", self.interface)

    def _wg(self, *arguments: str) -> None:
        namespace = self.namespace
        secret = self.key.encode()
        script = f"echo {secret} | wg set {self.interface} {' '.join(arguments)}"
        namespace.run("sh", "-c", script)

    def _answer_probe(self, raw: socket.socket) -> None:
        with suppress(OSError):  # There may be no route back.
            probe = rawport.receive(raw)
            if not self.silent and (answer := reflect(self.key.public, probe.data, probe.source)):
                rawport.answer(raw, probe, self.endpoint.port, answer)

    def _drain(self) -> None:
        while True:
            try:
                datagram, sender = self._socket.recvfrom(65535)
            except (BlockingIOError, ConnectionError):
                return
            peer = self.peers.get(IPv6Address(sender[0]))
            data = self._reassembly.add(datagram, sender)
            if peer and data and not self.silent and not data.startswith(following.MESSAGE):
                self._handle(peer, codec.decode(data))

    def _handle(self, peer: Enrolled, message: Message) -> None:
        match message:
            case MapRegister():
                self._register(peer, message)
            case MapRequest():
                self._request(peer, message)
            case MapNotifyAck():
                about = peer.address, message.nonce & ~BEGINS
                self._acknowledged.setdefault(about, asyncio.Event()).set()
            case _:
                raise AssertionError(f"an agent never sends {message}")

    def _register(self, peer: Enrolled, message: MapRegister) -> None:
        assert {record.eid.prefix for record in message.records} <= set(peer.prefixes)
        self.registers += 1
        if message.nonce > peer.nonce:
            changed = peer.records != message.records
            peer.nonce = message.nonce
            peer.version += 1
            peer_id = int.from_bytes(peer.address.packed[8:])
            peer.records = tuple(
                replace(record, version=peer.version, authoritative=True, peer_id=peer_id)
                for record in message.records
            )
            if changed:
                for subscriber in peer.subscribers:
                    self._push(subscriber, peer.records, next(self._nonces))
        self._send(peer.address, MapNotify(peer.nonce, peer.records, xtr=message.xtr))

    def _request(self, peer: Enrolled, message: MapRequest) -> None:
        (record,) = message.records
        self.requests.append(record.eid.prefix)
        owner = self._owner(record.eid.prefix)
        if owner is None:
            negative = Record(record.eid, ttl_minutes=1, action=Action.DROP, authoritative=True)
            self._send(peer.address, MapReply(message.nonce, (negative,)))
            return
        if owner is not peer:
            owner.subscribers.add(peer.address)
            if message.nonce & NOTIFIES:
                self._push(owner.address, peer.records, message.nonce)
        self._send(peer.address, MapReply(message.nonce, owner.records))

    def _owner(self, prefix: IPNetwork) -> Enrolled | None:
        return next((p for p in self.peers.values() if _covers(p.records, prefix)), None)

    def _push(self, address: IPv6Address, records: tuple[Record, ...], nonce: int) -> None:
        push = MapNotify(nonce, records)
        if not self.push_delay_s:
            self._send(address, push)  # The destination is notified before the answer is sent.
        task = asyncio.create_task(self._push_until_acknowledged(address, push))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _push_until_acknowledged(self, address: IPv6Address, push: MapNotify) -> None:
        about = address, push.nonce & ~BEGINS
        acknowledged = self._acknowledged.setdefault(about, asyncio.Event())
        wait = self.push_delay_s or 0.05
        while not acknowledged.is_set():
            try:
                await asyncio.wait_for(acknowledged.wait(), wait)
            except TimeoutError:
                wait = min(wait * 2, 3.0)
                if wait > 1.0:  # the requester may have its tunnel by then
                    push = replace(push, nonce=about[1])
                self._send(address, push)

    def _send(self, address: IPv6Address, message: Message) -> None:
        if self.silent:
            return
        try:
            for datagram in parts.split(codec.encode(message)):
                self._socket.sendto(datagram, (str(address), LISP_PORT))
        except OSError:
            return  # This is like a loss in the network.


def _covers(records: tuple[Record, ...], prefix: IPNetwork) -> bool:
    return any(
        record.eid.prefix.version == prefix.version and prefix.subnet_of(record.eid.prefix)  # type: ignore[arg-type]
        for record in records
    )
