"""Joining: from an invitation to the first ping, many hosts at once, and floods of false joins.

Three map servers and one namespace for each host. Where many hosts join at once, each is a forked
process that runs the agent's own exchange over a real WireGuard interface, and starts no agent.
Needs root. Writes CSV and Markdown.
"""

import asyncio
import itertools
import multiprocessing
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

import results
from programs import BIN, run
from pyroute2 import netns
from usage import Usage, running

from wgmap.addresses import control_address
from wgmap.clock import now
from wgmap.errors import UnavailableError
from wgmap.lisp import codec
from wgmap.lisp.messages import Eid, Locator, MapRegister, Record
from wgmap.protocol import joining
from wgmap.protocol.joining import Invitation, Request, Status
from wgmap.wg.keys import PrivateKey
from wgmap_agent import config
from wgmap_agent.cli import join_client
from wgmap_chaos.lab import inventory, shell
from wgmap_chaos.lab.inventory import BareHost
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.priority import favour, of_lab
from wgmap_chaos.lab.topology import CONTROL_PREFIX, OVERLAY
from wgmap_chaos.lab.waiting import Deadline
from wgmap_chaos.workloads import place
from wgmap_chaos.workloads.client import Identity
from wgmap_chaos.workloads.tunnel import ServerEndpoint, Tunnel
from wgmap_cluster.cli.client import Client

FLOOD_PER_S, FLOOD_S = 2000, 3


class Sample(NamedTuple):
    """One measured value."""

    case: str
    figure: str
    value: float


def exchange(host: BareHost, invitation: Invitation) -> bool:
    """Move this process to a host and join with a new key; return whether that succeeded."""
    netns.setns(host.netns, flags=0)
    interface = config.place(host.state_dir / "agent.toml").control_interface
    try:
        answer = asyncio.run(join_client.ask(invitation, interface, PrivateKey.generate().public))
    except UnavailableError:
        return False
    return answer.status is Status.JOINED


class Bench:
    """A lab with one agent and many bare hosts."""

    def __init__(self, directory: Path) -> None:
        self.lab = inventory.read(directory / "lab.json")
        favour([os.getpid(), *of_lab(self.lab)])
        leader = Client(self.lab.servers[0].admin_socket).get("/v1/status")["leader"]
        self._follower = next(server for server in self.lab.servers if server.name != leader)
        self._admin = Client(self._follower.admin_socket)

    def invite(self, uses: int) -> Invitation:
        """Create an invitation."""
        body = {"name": "node{n}", "uses": uses}
        return joining.read(self._admin.change("POST", "/v1/invitations", body)["invitation"])

    def first_ping(self, host: BareHost) -> Sample:
        """Run `wgmap invite`, `wgmap-agent join` and `ping`, one after the other."""
        began = now()
        line = run("wgmap", "invite", "--socket", str(self._follower.admin_socket))
        join = [str(BIN / "wgmap-agent"), "join", "--state-dir", str(host.state_dir)]
        subprocess.check_output(shell.inside(host.netns, join), input=line, text=True)
        assert first_reply_ms(host.netns, str(self.lab.agents[0].eids[0])) is not None
        return Sample("one host, from invite to first ping", "seconds", now() - began)

    def together(
        self, case: str, invitations: Sequence[Invitation], *, kill_leader: bool = False
    ) -> Iterator[Sample]:
        """Let one host join for each item, all at once; the leader dies after a tenth of them."""
        before, began = len(self._admin.get("/v1/peers")), now()
        with ProcessPoolExecutor(len(invitations), multiprocessing.get_context("fork")) as pool:
            outcomes = pool.map(exchange, self.lab.hosts, invitations)
            if kill_leader:
                self._kill_leader(before + len(invitations) // 10)
            joined = sum(outcomes)
        yield Sample(case, "seconds", now() - began)
        yield Sample(case, "hosts joined", joined)
        peers = self._admin.get("/v1/peers")
        yield Sample(case, "new peers", len(peers) - before)
        prefixes = [prefix for peer in peers for prefix in peer["prefixes"]]
        assert all(peer["prefixes"] for peer in peers), "a peer has no address"
        assert len(set(prefixes)) == len(prefixes), "two peers have the same address"

    def _kill_leader(self, peers: int) -> None:
        status = Deadline(60).wait(
            lambda: (found := self._admin.get("/v1/status"))["peers"] >= peers and found,
            lambda: "the first hosts join",
        )
        leader, survivor, _ = sorted(self.lab.servers, key=lambda s: s.name != status["leader"])
        self._admin = Client(survivor.admin_socket)
        for pid in running(*leader.pids.values()):
            os.kill(pid, signal.SIGKILL)

    def floods(self, used: Invitation, number: int) -> Iterator[Sample]:
        """Flood through every tunnel of a used invitation, then through as many peers' tunnels."""
        yield from self._flood(
            "flood of false joins",
            used.private_keys(),
            lambda *_: joining.encode(Request(os.urandom(32), "intruder")),
        )
        numbers = range(number * used.tunnels, (number + 1) * used.tunnels)
        peers = [Identity(f"flood{n}", OVERLAY[0][-2 - n], place.ADDRESS) for n in numbers]
        place.enrol(self._follower, [*map(place.enrolment, peers)])

        def registration(sender: int, nonce: int) -> bytes:
            peer = peers[sender]
            locator = Locator(peer.place, nonce, peer.key.public)
            return codec.encode(MapRegister(nonce, (Record(Eid(peer.prefix), (locator,), 60),)))

        yield from self._flood("flood of registrations", [peer.key for peer in peers], registration)

    def _flood(
        self, case: str, keys: Sequence[PrivateKey], message: Callable[[int, int], bytes]
    ) -> Iterator[Sample]:
        servers = self.lab.servers
        pids = [pid for s in servers for pid in running(*s.pids.values(), *s.wireguard.values())]
        target = place.servers(self.lab)[servers.index(self._follower)]
        with ExitStack() as stack:
            senders = [
                stack.enter_context(closing(Sender(self.lab.hosts[0], key, target))) for key in keys
            ]
            cpu_s, began = Usage.of(*pids).cpu_s, now()
            for count in range(1, FLOOD_PER_S * FLOOD_S + 1):
                time.sleep(max(0.0, began + count / FLOOD_PER_S - now()))
                senders[count % len(keys)].send(message(count % len(keys), count))
        yield Sample(case, "CPU seconds of all servers", Usage.of(*pids).cpu_s - cpu_s)
        yield Sample(case, "answers", sum(sender.answers for sender in senders))


class Sender:
    """A control tunnel that sends messages and counts the answers."""

    def __init__(self, host: BareHost, key: PrivateKey, server: ServerEndpoint) -> None:
        self.answers = 0
        self._socket = socket_in(host.netns, socket.AF_INET)
        self._tunnel = Tunnel(key, control_address(CONTROL_PREFIX, key.public), server, self._write)

    def send(self, message: bytes) -> None:
        """Send a message and read what has arrived."""
        self._tunnel.say(message)
        with suppress(BlockingIOError):
            while data := self._socket.recv(codec.MAX_DATAGRAM, socket.MSG_DONTWAIT):
                self.answers += self._tunnel.hear(data) is not None

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def _write(self, data: bytes, endpoint: tuple[str, int]) -> None:
        self._socket.sendto(data, endpoint)


def measure(bench: Bench, hosts: int, rounds: int) -> Iterator[Sample]:
    """Run every case."""
    at_once = f"{hosts} hosts at once"
    for number in range(rounds):
        yield bench.first_ping(bench.lab.hosts[hosts + number])
        shared = bench.invite(hosts)
        yield from bench.together(f"{at_once}, one invitation", [shared] * hosts)
        each = [bench.invite(1) for _ in range(hosts)]
        yield from bench.together(f"{at_once}, an invitation each", each)
        yield from bench.floods(shared, number)
    case = f"{at_once}, one invitation, leader killed"
    yield from bench.together(case, [bench.invite(hosts)] * hosts, kill_leader=True)


def table(samples: Sequence[Sample]) -> str:
    """Return a row for each figure of each case."""
    rows = []
    for key, group in itertools.groupby(sorted(samples), lambda sample: sample[:2]):
        values = [sample.value for sample in group]
        summary = len(values), statistics.median(values), min(values), max(values)
        rows.append((*key, *(f"{round(value, 2):g}" for value in summary)))
    return results.markdown("case | figure | runs | median | min | max", rows)


def main() -> int:
    """Run the bench."""
    parser = results.parser(__doc__, "join")
    parser.add_argument("--hosts", type=int, default=100, help="number of hosts that join at once")
    parser.add_argument("--rounds", type=int, default=3, help="number of runs of each case")
    options = parser.parse_args()
    samples = []
    with tempfile.TemporaryDirectory(prefix="wgmap-join-") as folder:
        try:
            size = "--agents", "1", "--hosts", str(options.hosts + options.rounds)
            run("wgmap-chaos", "lab", "up", *size, "--dir", folder, timeout_s=300)
            for sample in measure(Bench(Path(folder)), options.hosts, options.rounds):
                print(*sample, sep=": ", file=sys.stderr)
                samples.append(sample)
        finally:
            run("wgmap-chaos", "lab", "down", "--dir", folder, timeout_s=300)
    results.publish(
        options,
        table(samples),
        samples,
        lambda path, found: results.write_rows(path, Sample._fields, found),
        lambda *_: None,
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
