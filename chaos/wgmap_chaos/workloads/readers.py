"""Workloads that only read: the names of peers, and the cluster's feed of events."""

import asyncio
import itertools
import json
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import dns.message
import dns.rcode

from wgmap.cli.api_client import Client
from wgmap.clock import now
from wgmap.errors import UnavailableError, WgmapError
from wgmap.protocol.dns import DNS_PORT, MAX_BYTES
from wgmap_agent.host.names.dns import LISTEN
from wgmap_chaos.history.records import Attempt, FeedRead, NameQuery, Record
from wgmap_chaos.lab.gateways import DOMAIN
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.topology import DEFAULT_TENANT, SIGNED_TENANT
from wgmap_chaos.workloads.traffic import pairs

QUERY_TIMEOUT_S = 5.0  # as in the C library


async def polling(read: Callable[[], None], rate: float) -> None:
    """Call a blocking function up to ``rate`` times a second, until cancelled."""
    while rate:
        await asyncio.to_thread(read)
        await asyncio.sleep(1 / rate)


async def query_names(lab: Lab, rate: float, record: Callable[[Record], None]) -> None:
    """Keep resolving peers' DNS names on the agents' hosts, and record the answers.

    Only hosts that share a test flow ask for each other, because a DNS query also sets up a tunnel,
    which would spoil the tests of tunnel setup.
    """
    flows = pairs(lab.agents_of(DEFAULT_TENANT)) + pairs(lab.agents_of(SIGNED_TENANT))
    forth = [(pair.source, pair.target) for pair in flows]
    in_turn = itertools.cycle(forth + [(target, source) for source, target in forth])

    def query() -> None:
        source, target = next(in_turn)
        begun = now()
        addresses = _resolve(lab.netns(source), f"{target}.{DOMAIN}")
        attempt = partial(
            Attempt, operation="name query", subject=source, hosts=(source, target), begun=begun
        )
        record(attempt(ended=now(), error="" if addresses else f"{source} finds no {target}"))
        if addresses is not None:
            answer = NameQuery(
                source=source,
                target=target,
                begun=begun,
                ended=now(),
                expected=str(lab.overlay_addresses(target)[0]),
                addresses=addresses,
            )
            record(answer)

    await polling(query, rate if flows else 0.0)


def _resolve(netns: str, name: str) -> tuple[str, ...] | None:
    with socket_in(netns, socket.AF_INET) as udp, suppress(OSError):
        udp.settimeout(QUERY_TIMEOUT_S)
        udp.sendto(dns.message.make_query(name, "A").to_wire(), (str(LISTEN), DNS_PORT))
        response = dns.message.from_wire(udp.recv(MAX_BYTES))
        if response.rcode() in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            return tuple(str(address) for records in response.answer for address in records)
    return None


async def follow_events(lab: Lab, rate: float, record: Callable[[Record], None]) -> None:
    """Poll the admin API's event feed at each server in turn, and record the events."""
    servers = itertools.cycle(lab.server_names)
    headers: dict[str, str] = {}

    def read() -> None:
        server = next(servers)
        client = Client(lab.paths.socket(server))
        begun = now()
        attempt = partial(Attempt, operation="reading of events", subject=server, begun=begun)
        try:
            body = b"".join(
                client.receive("/v1/events", headers=headers, timeout_s=QUERY_TIMEOUT_S)
            )
        except WgmapError as error:
            record(attempt(ended=now(), error=str(error)))
            if not isinstance(error, UnavailableError):
                record(FeedRead(server=server, begun=begun, error=str(error)))
            return
        found = []
        for event in map(json.loads, body.splitlines()):
            if position := event["id"]:  # A server's own observations have none.
                headers["Last-Event-ID"] = position
                found.append((int(position.partition("-")[0]), event["event"], event["subject"]))
        record(FeedRead(server=server, begun=begun, events=tuple(found)))
        record(attempt(ended=now()))

    await polling(read, rate)
