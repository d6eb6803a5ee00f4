"""Measure what one hostile peer costs another: lookup latency with and without each attack.

Two responders run side by side with the same tables and their usual limits. The hostile peer
attacks one; an honest peer asks both in random order, so whatever else the machine does affects
both alike. Lookups go out at random times, whether or not earlier ones are answered. Everything is
on loopback without WireGuard, which is the hardest case for a ratio: no network delay hides a wait.

It needs a network namespace of its own, and root for that: `make bench-hostile`.
"""

import asyncio
import gc
import ipaddress
import logging
import math
import multiprocessing
import os
import random
import select
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import astuple, dataclass, fields
from pathlib import Path

import results
from lookups import attacks
from lookups.attacks import ATTACKS, HONEST, HOSTILE, OFFLINE, ONLINE, Attack, address, lookup
from lookups.replica import fill, listening

from wgmap.lisp.codec import MAX_DATAGRAM, TYPE_MAP_NOTIFY, acknowledgement
from wgmap.lisp.messages import LISP_PORT
from wgmap.net import rawport
from wgmap.net.udp import RECEIVE_BUFFER_BYTES, open_socket
from wgmap.protocol import nat_probe
from wgmap.protocol.dns import DNS_PORT
from wgmap_cluster.interfaces.endpoints import ControlTunnels
from wgmap_cluster.responder.__main__ import NICE
from wgmap_cluster.responder.dns import DnsServer
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.reflector import Reflector
from wgmap_cluster.responder.runner import Responder
from wgmap_cluster.responder.service import Service
from wgmap_cluster.state import registration
from wgmap_cluster.state.commands import Register
from wgmap_cluster.state.rows import Row
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import Barrier, BarrierDone, Frame, Propose, ProposeResult

ATTACKED = "127.0.0.2"
QUIET = "127.0.0.3"
PORTS = {"lisp": 14342, "dns": DNS_PORT, "probe": 51822}
LOOKUPS_PER_SECOND = 500  # at each responder
TARGET = 2.0
READY_S = 60.0
LOST_S = 1.0
_IP_PKTINFO = 8  # linux/in.h


@dataclass(frozen=True, slots=True)
class Result:
    """The honest peer's latencies in microseconds; a lost lookup counts as infinite."""

    attack: str
    quiet_median_us: float
    median_us: float
    quiet_p99_us: float
    p99_us: float
    max_us: float
    lost: int
    samples: int
    cpu_percent: float  # that the attacked responder used beyond the quiet one

    @property
    def ratios(self) -> tuple[float, float]:
        """The median and the 99th percentile, each divided by that of the quiet responder."""
        return self.median_us / self.quiet_median_us, self.p99_us / self.quiet_p99_us


# ----------------------------------------------------------------------------------- processes


@contextmanager
def running(function: Callable[..., None], *arguments: object) -> Iterator[int]:
    """Run a function in a process of its own; yields the process ID."""
    process = multiprocessing.get_context("fork").Process(target=function, args=arguments)
    process.start()
    try:
        assert process.pid is not None, "it was started"
        yield process.pid
        if not process.is_alive():
            raise ChildProcessError(f"{function.__name__} ended before the measurement did")
    finally:
        process.kill()
        process.join()


def responder(at: str, folder: Path) -> None:
    """Run a responder with the limits that it has behind control tunnels."""

    async def run() -> None:
        own = ipaddress.ip_address(at)
        service = Service(Settings(own), random.SystemRandom(), ControlTunnels(None))
        dns = open_socket(own, PORTS["dns"])
        DnsServer(dns, service.follower, service.counters, service.budget).start()
        if at == ATTACKED:  # a raw socket would get the probes for the other one, too
            port = PORTS["probe"]
            raw = rawport.open_raw(socket.AF_INET, port, (nat_probe.PROBE,), RECEIVE_BUFFER_BYTES)
            Reflector([raw], port, attacks.SERVER_KEY, service.counters)
        await Responder(service, open_socket(own, PORTS["lisp"]), folder).run()

    gc.freeze()  # what it inherits from this program is no part of a responder
    os.nice(NICE)
    asyncio.run(run())


def replica(folder: Path, rows: Sequence[Row]) -> None:
    """Feed a responder, commit its registrations at once, and confirm its barriers."""

    async def run() -> None:
        state = State()
        for row in rows:
            state.put(row)
        async with listening(folder) as attached:
            link = await attached.get()
            index = 1
            await fill(link, rows, index, lease_s=3600.0)
            while True:
                for message in await link.receive():
                    if isinstance(message, Barrier):
                        link.send(BarrierDone(message.number, ok=True))
                    elif isinstance(message, Propose):
                        index += 1
                        link.send(
                            commit(state, message, index), ProposeResult(message.number, True)
                        )

    asyncio.run(run())


def commit(state: State, proposal: Propose, index: int) -> Frame:
    """Apply a registration, and return the rows that it changes."""
    if not isinstance(proposal.command, Register):
        return Frame(index)
    rows = registration.register(state, proposal.command).rows
    for row in rows:
        state.put(row)
    return Frame(index, rows)


def send_from(udp: socket.socket, source: bytes, data: bytes) -> None:
    """Send to the attacked responder from any address of loopback."""
    origin = socket.IPPROTO_IP, _IP_PKTINFO, bytes(4) + source + bytes(4)
    udp.sendmsg([data], [origin], 0, (ATTACKED, PORTS["lisp"]))


def agents() -> None:
    """Acknowledge the notifications to every host that is not offline."""
    offline = {socket.inet_aton(address(peer)) for peer in OFFLINE}
    udp = open_socket(ipaddress.IPv4Address(0), LISP_PORT)
    udp.setblocking(True)
    udp.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
    while True:
        data, ((_, _, info),), _, _ = udp.recvmsg(MAX_DATAGRAM, 64)
        destination = info[8:12]
        if data[0] >> 4 == TYPE_MAP_NOTIFY and destination not in offline:
            send_from(udp, destination, acknowledgement(data))


def hostile(attack: Attack) -> None:
    """Send an attack until killed."""
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind((address(attack.sender), 0))
    started = time.monotonic()
    for count, data in enumerate(attack.datagrams()):
        if count % attack.together == 0:
            time.sleep(max(0.0, started + count / attack.per_second - time.monotonic()))
        udp.sendto(data, (ATTACKED, PORTS[attack.port]))
    time.sleep(3600)


# --------------------------------------------------------------------------------- measurement


def wait_until_ready(server: str) -> None:
    """Return when a responder answers; raises TimeoutError."""
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind((address(HONEST), 0))
        deadline = time.monotonic() + READY_S
        while not select.select([udp], [], [], 0.05)[0]:
            if time.monotonic() > deadline:
                raise TimeoutError(f"no answer from {server}")
            udp.sendto(lookup(ONLINE[0]), (server, PORTS["lisp"]))


def subscribe() -> None:
    """Have every host that is online look the hostile peer up; raises TimeoutError."""
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(READY_S)
        for peer in ONLINE:
            send_from(udp, socket.inet_aton(address(peer)), lookup(HOSTILE))
            udp.recv(MAX_DATAGRAM)


def ask(seconds: float) -> dict[str, list[float]]:
    """Look hosts up at both responders; return the latencies of each in microseconds."""
    rng = random.Random(1)  # noqa: S311  # nothing secret
    requests = [lookup(peer) for peer in ONLINE]
    latencies: dict[str, list[float]] = {ATTACKED: [], QUIET: []}
    pending: dict[bytes, tuple[str, float]] = {}  # by nonce: the server, and when it was asked
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind((address(HONEST), 0))
        due = time.perf_counter()
        end = due + seconds
        while (now := time.perf_counter()) < end + (LOST_S if pending else 0.0):
            if select.select([udp], [], [], max(0.0, due - now))[0]:
                nonce = udp.recv(MAX_DATAGRAM)[4:12]
                server, sent_at = pending.pop(nonce)
                latencies[server].append(1e6 * (time.perf_counter() - sent_at))
                continue
            due = time.perf_counter() + rng.expovariate(2 * LOOKUPS_PER_SECOND)
            if now < end:
                server = rng.choice((ATTACKED, QUIET))
                nonce = rng.getrandbits(56).to_bytes(8)  # without the bits that notify
                request = rng.choice(requests)
                pending[nonce] = server, time.perf_counter()
                udp.sendto(request[:4] + nonce + request[12:], (server, PORTS["lisp"]))
    for server, _ in pending.values():
        latencies[server].append(math.inf)
    return latencies


def cpu_s(pid: int) -> float:
    """Return the processor time that a process has used."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


def prioritize(pid: int) -> None:
    """Let a process run as soon as it wants to, where that is permitted (sched(7)).

    Then a lookup waits for a responder's other work, and not for a processor.
    """
    with suppress(PermissionError):
        os.sched_setscheduler(pid, os.SCHED_RR | os.SCHED_RESET_ON_FORK, os.sched_param(1))


def measure(attack: Attack, warm_up_s: float, seconds: float) -> Result:
    """Start fresh responders, let the attack spend its bursts, and measure."""
    rows = attacks.rows(is_hostile_large=attack.is_large)
    with ExitStack() as stack:
        pids = {}
        for server in (ATTACKED, QUIET):
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            pids[server] = stack.enter_context(running(responder, server, folder))
            stack.enter_context(running(replica, folder, rows))
        stack.enter_context(running(agents))
        for server in pids:
            wait_until_ready(server)
        if attack.is_popular:
            subscribe()
        stack.enter_context(running(hostile, attack))
        for pid in (os.getpid(), *pids.values()):
            prioritize(pid)
        ask(warm_up_s)
        before = cpu_s(pids[ATTACKED]) - cpu_s(pids[QUIET])
        latencies = ask(seconds)
        used_s = cpu_s(pids[ATTACKED]) - cpu_s(pids[QUIET]) - before
    attacked = latencies[ATTACKED]
    return Result(
        attack.name,
        results.quantile(latencies[QUIET], 0.5),
        results.quantile(attacked, 0.5),
        results.quantile(latencies[QUIET], 0.99),
        results.quantile(attacked, 0.99),
        max(attacked),
        attacked.count(math.inf),
        len(attacked),
        100 * used_s / seconds,
    )


# -------------------------------------------------------------------------------------- report

HEAD = "the hostile peer sends | median | ratio | 99 % | ratio | lost | processor"


def cells(result: Result) -> list[str]:
    """Return a row of the table; a ratio that misses the target is bold."""
    median, p99 = (f"{r:.2f}" if r <= TARGET else f"**{r:.2f}**" for r in result.ratios)
    return [
        result.attack,
        f"{result.median_us:,.0f} µs",
        median,
        f"{result.p99_us:,.0f} µs",
        p99,
        str(result.lost),
        f"{result.cpu_percent:+.1f} %",
    ]


def write(path: Path, found: list[Result]) -> None:
    """Write the CSV file."""
    rows = ([name, *(round(value, 1) for value in values)] for name, *values in map(astuple, found))
    results.write_rows(path, [field.name for field in fields(Result)], rows)


def main() -> None:
    """Measure each attack, and publish the table."""
    parser = results.parser(__doc__, "hostile")
    parser.add_argument(
        "--short", action="store_true", help="2 s for each attack, during its bursts"
    )
    parser.add_argument("--only", default="", help="only the attacks with this in their name")
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # each responder warns when its replica is ended
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)  # noqa: S607
    warm_up_s, seconds = (0.5, 1.5) if options.short else (4.0, 6.0)
    found = []
    for attack in ATTACKS:
        if options.only in attack.name:
            found.append(measure(attack, warm_up_s, seconds))
            print(*cells(found[-1]), sep=" | ", file=sys.stderr, flush=True)
    results.publish(options, results.markdown(HEAD, map(cells, found)), found, write)


if __name__ == "__main__":
    main()
