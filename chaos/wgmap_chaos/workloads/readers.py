"""Workloads that only read: the names of peers, and the cluster's feed of events."""

import asyncio
import itertools
import json
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from random import Random

import dns.message
import dns.rcode

from wgmap.cli.api_client import Client
from wgmap.clock import now
from wgmap.errors import UnavailableError, WgmapError
from wgmap.protocol.dns import DNS_PORT, MAX_BYTES
from wgmap_agent.host.names.dns import LISTEN
from wgmap_chaos.history.records import FeedRead, NameQuery, Record
from wgmap_chaos.lab.gateways import DOMAIN
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.topology import DEFAULT_TENANT, SIGNED_TENANT
from wgmap_chaos.workloads.flow_process import pairs

QUERY_TIMEOUT_S = 5.0  # as in the C library


@asynccontextmanager
async def polling(
    read: Callable[[], Record], rate: float, record: Callable[[Record], None]
) -> AsyncIterator[None]:
    """Record up to ``rate`` readings per second during the block; skip unavailable servers."""

    async def poll() -> None:
        while rate:
            with suppress(UnavailableError):
                record(await asyncio.to_thread(read))
            await asyncio.sleep(1 / rate)

    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(poll())
        yield
        task.cancel()


def names(
    lab: Lab, rate: float, rng: Random, record: Callable[[Record], None]
) -> AbstractAsyncContextManager[None]:
    """Let the ends of flows resolve each other. Other queries would forestall first contacts."""
    flows = pairs(lab.agents_of(DEFAULT_TENANT)) + pairs(lab.agents_of(SIGNED_TENANT))

    def query() -> NameQuery:
        pair = rng.choice(flows)
        source, target = rng.sample((pair.source, pair.target), 2)
        begun = now()
        addresses = _resolve(lab.netns(source), f"{target}.{DOMAIN}")
        return NameQuery(
            source=source,
            target=target,
            begun=begun,
            ended=now(),
            expected=str(lab.overlay_addresses(target)[0]),
            addresses=addresses,
        )

    return polling(query, rate if flows else 0.0, record)


def _resolve(netns: str, name: str) -> tuple[str, ...] | None:
    with socket_in(netns, socket.AF_INET) as udp, suppress(OSError):
        udp.settimeout(QUERY_TIMEOUT_S)
        udp.sendto(dns.message.make_query(name, "A").to_wire(), (str(LISTEN), DNS_PORT))
        response = dns.message.from_wire(udp.recv(MAX_BYTES))
        if response.rcode() in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            return tuple(str(address) for records in response.answer for address in records)
    return None


def events(
    lab: Lab, rate: float, record: Callable[[Record], None]
) -> AbstractAsyncContextManager[None]:
    """Follow the cluster's feed, and continue at the next server with each request."""
    servers = itertools.cycle(lab.server_names)
    headers: dict[str, str] = {}

    def read() -> FeedRead:
        server = next(servers)
        begun = now()
        try:
            body = b"".join(Client(lab.paths.socket(server)).receive("/v1/events", headers=headers))
        except UnavailableError:
            raise
        except WgmapError as error:
            return FeedRead(server=server, begun=begun, error=str(error))
        found = []
        for event in map(json.loads, body.splitlines()):
            if position := event["id"]:  # A server's own observations have none.
                headers["Last-Event-ID"] = position
                found.append((int(position.partition("-")[0]), event["event"], event["subject"]))
        return FeedRead(server=server, begun=begun, events=tuple(found))

    return polling(read, rate, record)
