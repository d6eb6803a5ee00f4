"""A map server that answers a gateway's queries about pairs from a dictionary."""

from collections import Counter
from ipaddress import IPv6Address, ip_address, ip_network
from random import Random

from wgmap.addresses import prefix_to_bytes
from wgmap.protocol.devices import (
    ChangeQuery,
    Changes,
    PairAnswer,
    PairQuery,
    decode_to_server,
    encode,
)
from wgmap_agent.core.schedule import Timers
from wgmap_agent.gateway.client import Listener, ServerClient

ADDRESS = IPv6Address("fd00::1")


class PairServer:
    """The server, which outlives the gateway's clients."""

    def __init__(self) -> None:
        self.has_policy = True
        self.is_up = True
        self.services: dict[tuple[str, str], str] = {}
        self.default = ""  # for all other pairs
        self.queries: list[tuple[str, str]] = []
        self._changes: list[str | None] = []  # Its length is the index of the log.

    def client(self, timers: Timers, listener: Listener) -> ServerClient:
        return ServerClient(timers, lambda: [ADDRESS], listener, Counter(), Random(0))

    def change(self, prefix: str | None = None) -> None:
        """Put a prefix into the feed of changes; None stands for all."""
        self._changes.append(prefix)

    def serve(self, now: float, client: ServerClient) -> None:
        """Answer until the client sends nothing more."""
        while datagrams := client.take_datagrams():
            for _, data in datagrams if self.is_up else ():
                client.on_datagram(now, ADDRESS, encode(self._answer(data)))

    def _answer(self, data: bytes) -> PairAnswer | Changes:
        index = len(self._changes)
        query = decode_to_server(data)
        if isinstance(query, PairQuery):
            pair = str(ip_address(query.source)), str(ip_address(query.destination))
            self.queries.append(pair)
            services = self.services.get(pair, self.default)
            return PairAnswer(index, query.source, query.destination, services)
        assert isinstance(query, ChangeQuery)
        news = self._changes[query.position :]
        named = tuple(prefix_to_bytes(ip_network(prefix)) for prefix in news if prefix)
        prefixes = None if None in news else named
        return Changes(query.nonce, b"cluster", index, self.has_policy, prefixes)
