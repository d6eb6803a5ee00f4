"""The cost of one hostile peer to another: lookup latency with and without each attack.

Two responders run side by side with the same tables and their usual limits. The hostile peer
attacks one. An honest peer asks both in random order, so other work on the machine affects both
alike. Lookups leave at random times, whether or not earlier ones were answered. Everything is on
loopback without WireGuard, which is the hardest case for a ratio: no network delay hides a wait.
"""

import random
import select
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

from bench.hostile import attacks, processes
from bench.hostile.attacks import ATTACKS, HONEST, HOSTILE, ONLINE, Attack, address, lookup
from bench.hostile.processes import ATTACKED, PORTS, QUIET
from bench.runner import Benchmark, Run
from bench.samples import LOST, Sample, Target, quantile
from bench.support.processes import forked
from bench.support.usage import Meter
from wgmap.lisp.codec import MAX_DATAGRAM

LOOKUPS_PER_SECOND = 500  # at each responder
MAX_RATIO = 2.0
READY_S = 60.0
LOST_AFTER_S = 1.0
NONCE = slice(4, 12)  # RFC 9301, section 5.2


def measure(attack: Attack, run: Run) -> Iterator[Sample]:
    """Start responders, let the attack use up its burst allowance, and time the honest lookups."""
    rows = attacks.rows(is_hostile_large=attack.is_large)
    with ExitStack() as stack:
        stack.enter_context(run.private_network())
        responders = {}
        for server in (ATTACKED, QUIET):
            state_dir = stack.enter_context(run.directory())
            responders[server] = stack.enter_context(
                forked(processes.run_responder, server, state_dir)
            )
            stack.enter_context(forked(processes.run_replica, state_dir, rows))
        stack.enter_context(forked(processes.run_agents))
        for server in responders:
            wait_until_ready(server)
        if attack.is_popular:
            subscribe_to_attacker()
        stack.enter_context(forked(processes.run_attacker, attack))
        # A lookup should wait for a responder's other work, and never for a CPU.
        stack.enter_context(run.real_time(responders.values()))
        time_lookups(run.size(4.0, short=0.0))
        meter = Meter({server: [pid] for server, pid in responders.items()})
        latencies = time_lookups(run.size(6.0, short=0.2))
        extra_percent = meter.cpu_percent(ATTACKED) - meter.cpu_percent(QUIET)
    for case, server in (("quiet", QUIET), ("attacked", ATTACKED)):
        yield Sample(case, "median latency", quantile(latencies[server], 0.5), "µs")
        yield Sample(case, "99th percentile", quantile(latencies[server], 0.99), "µs")
    yield Sample("attacked", "lost", latencies[ATTACKED].count(LOST), "lookups")
    yield Sample("attacked", "extra processor load", extra_percent, "%")


def wait_until_ready(server: str) -> None:
    """Wait until a responder answers. Raises TimeoutError."""
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind((address(HONEST), 0))
        deadline = time.monotonic() + READY_S
        while not select.select([udp], [], [], 0.05)[0]:
            if time.monotonic() > deadline:
                raise TimeoutError(f"no answer from {server}")
            udp.sendto(lookup(ONLINE[0]), (server, PORTS["lisp"]))


def subscribe_to_attacker() -> None:
    """Look up the hostile peer from every host that is online. Raises TimeoutError."""
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(READY_S)
        for peer in ONLINE:
            processes.send_from(udp, socket.inet_aton(address(peer)), lookup(HOSTILE))
            udp.recv(MAX_DATAGRAM)


def time_lookups(seconds: float) -> dict[str, list[float]]:
    """Look up hosts at both responders, and return the latencies of each in microseconds."""
    rng = random.Random(1)
    requests = [lookup(peer) for peer in ONLINE]
    latencies: dict[str, list[float]] = {ATTACKED: [], QUIET: []}
    pending: dict[bytes, tuple[str, float]] = {}  # the server and the time of sending, by nonce
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind((address(HONEST), 0))
        due = time.perf_counter()
        end = due + seconds
        while (now := time.perf_counter()) < end + (LOST_AFTER_S if pending else 0.0):
            if select.select([udp], [], [], max(0.0, due - now))[0]:
                server, sent_at = pending.pop(udp.recv(MAX_DATAGRAM)[NONCE])
                latencies[server].append(1e6 * (time.perf_counter() - sent_at))
                continue
            due = time.perf_counter() + rng.expovariate(2 * LOOKUPS_PER_SECOND)
            if now < end:
                server = rng.choice((ATTACKED, QUIET))
                # The highest bits of a nonce stay clear, or the destination would be notified.
                nonce = rng.getrandbits(56).to_bytes(8)
                request = bytearray(rng.choice(requests))
                request[NONCE] = nonce
                pending[nonce] = (server, time.perf_counter())
                udp.sendto(request, (server, PORTS["lisp"]))
    for server, _ in pending.values():
        latencies[server].append(LOST)
    return latencies


BENCHMARK = Benchmark(
    "An honest peer's lookups while another peer sends its most expensive messages",
    cases={attack.name: partial(measure, attack) for attack in ATTACKS},
    targets=[
        Target(f"{attack.name}/attacked", f"{attack.name}/quiet", metric, MAX_RATIO)
        for attack in ATTACKS
        if attack is not attacks.FLOOD
        for metric in ("median latency", "99th percentile")
    ],
)
