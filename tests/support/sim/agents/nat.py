"""Routers that translate and filter UDP as home routers do (RFC 4787)."""

import itertools
from math import inf

from wgmap.addresses import Endpoint, IPAddress

FIRST_PORT = 40_000
TIMEOUT_S = 120.0  # of a flow without outgoing packets, as in Linux


class Nat:
    """A router that admits only answers: packets from endpoints to which a host has sent.

    Attributes:
        kind: The name of its behaviour in ``wgmap-chaos lab up --nat``. A ``keep`` NAT keeps the
            source port if that is free. A ``change`` NAT chooses another port, and a ``symmetric``
            NAT another one for each destination. A ``firewall`` only filters.
        address: Its outside address. A firewall has that of the host behind it.
        upstream: The CGNAT in front of it, if any.
    """

    def __init__(self, kind: str, address: IPAddress, upstream: "Nat | None" = None) -> None:
        assert kind in {"keep", "change", "symmetric", "firewall"}
        self.kind = kind
        self.address = address
        self.upstream = upstream
        self.inside_endpoints: dict[int, Endpoint] = {}  # by outside port
        self._ports: dict[tuple[Endpoint, Endpoint | None], int] = {}  # by source and destination
        self._last_sent: dict[tuple[int, Endpoint], float] = {}  # by outside port and destination
        self._stale: dict[tuple[int, Endpoint], IPAddress] = {}  # likewise: a former address
        self._unused_ports = itertools.count(FIRST_PORT)

    def translate(self, now: float, source: Endpoint, destination: Endpoint) -> Endpoint:
        """Return the source that an outgoing packet gets, and admit answers to it."""
        flow = source, destination if self.kind == "symmetric" else None
        if flow not in self._ports:
            keeps_port = self.kind in {"keep", "firewall"}
            is_free = source.port not in self.inside_endpoints
            self._ports[flow] = source.port if keeps_port and is_free else next(self._unused_ports)
            self.inside_endpoints[self._ports[flow]] = source
        port = self._ports[flow]
        if not self.admits(now, destination, port):
            self._stale.pop((port, destination), None)
        self._last_sent[port, destination] = now
        return Endpoint(self._stale.get((port, destination), self.address), port)

    def admits(self, now: float, source: Endpoint, port: int) -> bool:
        """Return whether an incoming packet for an outside port passes the filter."""
        return now - self._last_sent.get((port, source), -inf) <= TIMEOUT_S

    def redial(self, address: IPAddress) -> None:
        """Take another outside address. Each NAT entry keeps the former one until it times out."""
        self._stale = dict.fromkeys(self._last_sent, self.address) | self._stale
        self.address = address

    def restart(self, address: IPAddress | None = None) -> None:
        """Forget all flows, and optionally take another outside address."""
        self.inside_endpoints.clear()
        self._ports.clear()
        self._last_sent.clear()
        self.address = address or self.address
