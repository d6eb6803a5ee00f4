"""The latency of a lookup by LISP, gRPC and HTTP through WireGuard (figure 7 of the paper).

An agent's host asks for the mapping of a second agent. The real responder answers LISP. A map
server's firewall admits nothing else, so gRPC and HTTP are served on the second agent's host,
through a data tunnel with the same delay. They are measured over a connection that stays open,
and over a new connection for each lookup.
"""

import asyncio
import importlib.util
import itertools
import json
import random
import socket
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, aclosing
from functools import partial
from typing import Any

from bench.runner import Run
from bench.samples import Sample
from bench.support.processes import forked
from bench.throughput import establish
from wgmap.lisp.messages import LISP_PORT, NOTIFIES, MapReply
from wgmap.protocol import parts
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.lab.waiting import Deadline
from wgmap_chaos.workloads.lisp import LispClient

DELAYS_MS = (0, 20)  # one way
PAUSE_S = 0.02  # before each lookup, so that the tunnel and the event loop are idle
TIMEOUT_S = 5.0
WARM_UP_ROUNDS = 2
Lookup = Callable[[], Awaitable[object]]


def measure(run: Run) -> Iterator[Sample]:
    """Time lookups at each delay."""
    if importlib.util.find_spec("grpc") is None:
        raise LabError("this case needs gRPC; run scripts/setup.sh bench")
    from bench.lookups import alternatives  # noqa: PLC0415  # it imports grpc

    with run.lab(agents=2) as lab:
        source, target = lab.file.agents
        address = str(target.eids[1])
        asyncio.run(establish(source, target))
        mappings = {str(target.eids[0]): json.dumps(lab.resolve(target.eids[0])).encode()}
        with forked(alternatives.serve, target.netns, address, mappings):
            Deadline(30.0).wait(
                lambda: lab.run(target.netns, "ss", "-Hlt", f"sport = {alternatives.HTTP_PORT}"),
                lambda: "the HTTP server listens",
            )
            clients: dict[str, Callable[[str], Any]] = {
                "gRPC": alternatives.GrpcClient,
                "HTTP": alternatives.HttpClient,
            }
            for delay_ms in DELAYS_MS:
                with lab.underlay(delay_ms=delay_ms), Namespace(source.netns).entered():
                    latencies = asyncio.run(compare(lab, clients, run.size(150, short=2)))
                for name, values in latencies.items():
                    for value in values:
                        yield Sample(f"{delay_ms} ms/{name}", "latency", value, "ms")


async def compare(
    lab: Lab, client_classes: Mapping[str, Callable[[str], Any]], rounds: int
) -> dict[str, list[float]]:
    """Look the second agent up with each protocol, and return the latencies of each in ms."""
    source, target = lab.file.agents
    server = str(lab.file.servers[0].control)
    eid = target.eids[0]
    lisp = LispClient(source.control, itertools.count(NOTIFIES), max_register_nonce=0)
    reassembly = parts.Reassembly()
    loop = asyncio.get_running_loop()

    async def by_lisp() -> None:
        nonce, request = lisp.lookup(eid)
        await loop.sock_sendall(udp, request)
        message = None
        while message is None:
            message = reassembly.add(await loop.sock_recv(udp, 4096), server)
        reply = lisp.receive(message)
        assert isinstance(reply, MapReply), reply
        assert reply.nonce == nonce, reply
        assert reply.records[0].locators, reply

    async def by_new_connection(client_class: Callable[[str], Any]) -> None:
        async with aclosing(client_class(str(target.eids[1]))) as client:
            await client.look_up(str(eid))

    async with AsyncExitStack() as stack:
        udp = stack.enter_context(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
        udp.setblocking(False)
        udp.bind((str(source.control), 0))
        udp.connect((server, LISP_PORT))
        lookups: dict[str, Lookup] = {"LISP": by_lisp}
        for name, client_class in client_classes.items():
            client = await stack.enter_async_context(aclosing(client_class(str(target.eids[1]))))
            lookups[name] = partial(client.look_up, str(eid))
            lookups[f"{name}, new connection"] = partial(by_new_connection, client_class)
        await time_lookups(lookups, WARM_UP_ROUNDS)
        return await time_lookups(lookups, rounds)


async def time_lookups(lookups: dict[str, Lookup], rounds: int) -> dict[str, list[float]]:
    """Run each lookup once per round, in random order."""
    rng = random.Random(1)
    latencies: dict[str, list[float]] = {name: [] for name in lookups}
    for _ in range(rounds):
        for name in rng.sample(list(lookups), len(lookups)):
            await asyncio.sleep(PAUSE_S)
            started_at = time.perf_counter()
            async with asyncio.timeout(TIMEOUT_S):
                await lookups[name]()
            latencies[name].append(1e3 * (time.perf_counter() - started_at))
    return latencies
