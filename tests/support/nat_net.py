"""Hosts behind routers that translate and filter as home routers do, in simulated time."""

import ipaddress
import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from ipaddress import IPv6Address
from typing import Any

from support.core_net import EPOCH, Host, Net, Server, key_of
from wgmap.addresses import Endpoint, IPAddress, host_prefix, relay_address, relay_prefix
from wgmap.lisp.messages import Locator, Record
from wgmap.protocol import nat_probe
from wgmap_agent.core.types import Kind

SERVER_KEY = key_of(99).public
SERVER_AT = Endpoint(ipaddress.ip_address("192.0.2.1"), 51822)


@dataclass(eq=False)
class Router:
    """A NAT that lets in what answers: of endpoint-independent mapping, unless ``symmetric``."""

    kind: str  # as of ``wgmap-chaos lab up --nat``
    address: IPAddress  # outside
    behind: "Router | None" = None  # a carrier's
    ports: dict[tuple[Endpoint, Endpoint | None], int] = field(default_factory=dict)
    inside: dict[int, Endpoint] = field(default_factory=dict)
    open: set[tuple[int, Endpoint]] = field(default_factory=set)
    unused: Iterator[int] = field(default_factory=lambda: itertools.count(40_000))  # ports

    def out(self, source: Endpoint, to: Endpoint) -> Endpoint:
        """Return how a packet looks outside."""
        kind = source, to if self.kind == "symmetric" else None
        if kind not in self.ports:
            is_kept = self.kind in {"keep", "firewall"} and source.port not in self.inside
            port = source.port if is_kept else next(self.unused)
            self.ports[kind], self.inside[port] = port, source
        self.open.add((self.ports[kind], to))
        address = source.address if self.kind == "firewall" else self.address
        return Endpoint(address, self.ports[kind])

    def into(self, source: Endpoint, port: int) -> Endpoint | None:
        """Return the recipient of a packet; None: it is dropped."""
        return self.inside[port] if (port, source) in self.open else None

    def restart(self, address: str | None = None) -> None:
        """Forget all connections, and take another address."""
        for table in (self.ports, self.inside, self.open):
            table.clear()
        if address is not None:
            self.address = ipaddress.ip_address(address)


class NatServer(Server):
    """A map server that relays."""

    net: "NatNet"

    def _served(self, record: Record) -> Record:
        found = self.log.find(record.eid.prefix)
        record = replace(record, authoritative=self.log.quorum)
        if found is None or not (self.net.relays and record.locators):
            return record  # a server, or nobody
        if not any(one.private_address for one in record.locators):
            return record
        key = record.locators[0].key
        relay = Locator(relay_address(SERVER_KEY, found.owner), 51820, key, priority=254, weight=0)
        return replace(record, locators=(*record.locators, relay))

    def push(self, destination: IPv6Address, records: tuple[Record, ...]) -> None:
        super().push(destination, tuple(map(self._served, records)))


class NatNet(Net):
    """The network with routers; addresses behind different ones differ here."""

    def __init__(self, delay: float = 0.0, *, relays: bool = True, **more: Any) -> None:
        self.relays = relays
        self.routers: dict[IPAddress, Router] = {}  # by the host behind
        self.relayed = 0
        self.sent: list[tuple[Endpoint, str, Any]] = []  # to where, kind, arguments
        super().__init__(delay, **more)
        self.server = NatServer(self)

    def host(self, number: int, kind: str = "none", **more: Any) -> Host:
        """Make a host, behind a router of its own where there is a NAT."""
        return Host(self, number, address=self.network(number, kind), **more)

    def network(self, number: int, kind: str) -> str:
        """Make a network for one host; return the address that the host has there."""
        if kind == "none":
            return f"192.0.2.{10 + number}"
        outside = ipaddress.ip_address(f"198.51.100.{number}")
        carrier = None
        if kind == "cgnat":
            carrier = Router("change", ipaddress.ip_address(f"203.0.113.{number}"))
            outside, kind = ipaddress.ip_address(f"100.64.0.{number}"), "keep"
        own = f"192.0.2.{10 + number}" if kind == "firewall" else f"192.168.{number}.2"
        self.routers[ipaddress.ip_address(own)] = Router(kind, outside, carrier)
        return own

    def behind(self, router: Router, number: int, own: str, **more: Any) -> Host:
        """Make a host behind a router."""
        self.routers[ipaddress.ip_address(own)] = router
        return Host(self, number, address=own, **more)

    def send(self, source: Endpoint, to: Endpoint | None, name: str, *args: Any) -> None:
        if to is None or self.rng.random() < self.loss or source.address in self.dead:
            return
        self.sent.append((to, name, args))
        relays: dict[IPAddress, Host] = {
            relay_address(SERVER_KEY, at): host for at, host in self.hosts.items()
        }
        sender = {**self.at, **relays}.get(source.address)
        if sender is None:  # the host has given that address up
            return
        if to.address.packed[:8] == relay_prefix(SERVER_KEY).network_address.packed[:8]:
            seen = Endpoint(relay_address(SERVER_KEY, sender.control), source.port)
            is_closed = (Kind.ROUTE, host_prefix(to.address)) in sender.kernel
            if self.relays and not (self.server.dead or is_closed):
                self.relayed += 1
                host = relays[to.address]
                self.after(2 * self.delay + 40e-6, self._arrive, host, to, seen, name, *args)
            return
        source = Endpoint(sender.address, source.port)
        lan = self.routers.get(source.address)
        near = self.at.get(to.address)
        if lan is not None and near is not None and self.routers.get(near.address) is lan:
            self.after(50e-6, self._arrive, near, to, source, name, *args)
            return
        seen, router = source, lan
        while router is not None:
            seen, router = router.out(seen, to), router.behind
        if to == SERVER_AT:
            self.after(2 * self.delay + 40e-6, self._reflect, seen, args[1])
        else:
            self.after(self.far + 20e-6, self._outside, seen, to, name, *args)

    def _reflect(self, seen: Endpoint, probe: bytes) -> None:
        key = nat_probe.mac_key(SERVER_KEY)
        answer = nat_probe.answer(key, probe, seen, int(self.now + EPOCH))
        if answer is not None and not self.server.dead:
            self._outside(SERVER_AT, seen, "early", SERVER_AT, answer)

    def _outside(self, source: Endpoint, to: Endpoint, name: str, *args: Any) -> None:
        """Bring a packet from the Internet to whoever has the address by now."""
        at: Endpoint | None = to
        routers = {self._public(one): one for one in self.routers.values()}
        router = routers.get(to.address)
        if router is not None and router.behind is not None:
            at = router.behind.into(source, to.port)
        if router is not None and at is not None:
            at = router.into(source, at.port)
        host = None if at is None else self.at.get(at.address)
        if at is None or host is None:
            return
        firewall = self.routers.get(at.address)
        if firewall and firewall.kind == "firewall" and not firewall.into(source, at.port):
            return
        if firewall is None or router is not None or firewall.kind == "firewall":
            self._arrive(host, at, source, name, *args)

    def _public(self, router: Router) -> IPAddress:
        return router.behind.address if router.behind else router.address

    def _arrive(self, host: Host, to: Endpoint, seen: Endpoint, name: str, *args: Any) -> None:
        if host.up and to.address not in self.dead:
            host.arrived_at = to
            getattr(host, name)(*(seen if isinstance(one, Endpoint) else one for one in args))
