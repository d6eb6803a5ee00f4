"""First replies of new destinations, next to WireGuard configured by hand and to Nebula.

Neither side knows the other. By hand only WireGuard's handshake is left. All take turns, over one
underlay, with one priority above other work of the machine. At last known peers: those that are
reached again after three minutes of silence, when WireGuard has forgotten its sessions. Needs root.
Writes CSV, PNG and Markdown.
"""

import argparse
import asyncio
import itertools
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import results
from contact import report, steps
from contact.baseline import Baseline
from contact.capture import Capture
from contact.nebula import Nebula, is_there
from contact.probe import Prober, Reply, prober
from contact.report import BY_HAND, KNOWN, NEBULA, OURS, RESTARTED, Row
from programs import run

from wgmap.addresses import IPAddress
from wgmap.errors import UnavailableError
from wgmap_agent.host.control_client import request
from wgmap_chaos.lab import inventory
from wgmap_chaos.lab.inventory import AgentEntry, Inventory
from wgmap_chaos.lab.lab import forget
from wgmap_chaos.lab.observation import agent_pid
from wgmap_chaos.lab.priority import of_lab, run_first
from wgmap_chaos.lab.waiting import Deadline

DATA_PORT = 51820
SETTLE_S = 0.05  # in addition to four delays: what a reset leads to is over
TRIES = 3  # a contact without a lookup (a late notification was faster) is made again
WARM_UP = 4  # contacts of each system that do not count
AGENTS = 8  # 28 pairs: as many known peers after one silence
SILENCE_S = 300.0  # at most, until every tunnel is idle


class Bench:
    """One lab, and everything that is compared in it."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory = directory
        self.lab: Inventory = inventory.read(directory / "lab.json")
        self._agents = (self.lab.agents[0], self.lab.agents[1])
        self._probers: dict[str, Prober] = {
            agent.name: stack.enter_context(prober(agent.netns)) for agent in self.lab.agents
        }
        self._capture = stack.enter_context(Capture(steps.taps(self.lab), {DATA_PORT}))
        self._delay_s = 0.0
        self.by_hand = Baseline()
        self.nebula: Nebula | None = None
        self.rows: list[Row] = []

    async def open(self, *, nebula: bool) -> None:
        """Start what the lab does not have, and put all of it on one priority."""
        run_first([os.getpid(), *of_lab(self.lab)])
        await self.by_hand.open(self._agents)
        if nebula:
            self.nebula = Nebula(self._directory / "nebula", self.lab.servers[0], self._agents)
            self.nebula.open()

    async def close(self) -> None:
        """End what ``open`` started."""
        if self.nebula is not None:
            self.nebula.close()
        await self.by_hand.close()

    async def measure(
        self, delay_ms: float, families: Sequence[int], contacts: int, nebula_contacts: int
    ) -> None:
        """Measure at one delay; the systems take turns."""
        self._set(delay_ms)
        for number in range(-WARM_UP, contacts):
            for family in families:
                rows = [await self._by_hand(number, family), self._ours(number, family)]
                if number < nebula_contacts and family == 4 and self.nebula is not None:
                    rows += self._nebula(self.nebula, number)
                self.rows += rows if number >= 0 else []
            if number > 0 and number % 50 == 49:
                print(f"{delay_ms:g} ms: {number + 1} of {contacts}", flush=True)

    def measure_known(self, delays_ms: Sequence[float]) -> None:
        """Measure peers that are known, and have no session any more; each pair once."""
        pairs = list(itertools.combinations(self.lab.agents, 2))
        for one, other in pairs:
            self._probers[one.name].ask(other.eids[0])
        Deadline(SILENCE_S).wait(self._are_all_idle, lambda: "every tunnel is idle")
        restarted, others = self.lab.agents[:2], self.lab.agents[2:]
        self._known(KNOWN, list(itertools.combinations(others, 2)), delays_ms)
        for agent in restarted:
            with suppress(UnavailableError):  # it ends without an answer
                request(agent.socket, {"op": "stop"})
        Deadline(SILENCE_S).wait(
            lambda: not any(agent_pid(one.netns, one.config) for one in restarted),
            lambda: "the agents have ended",
        )
        run("wgmap-chaos", "lab", "start-agents", "--dir", str(self._directory))
        self._known(RESTARTED, list(itertools.product(restarted, others)), delays_ms)

    def _known(
        self, system: str, pairs: list[tuple[AgentEntry, AgentEntry]], delays_ms: Sequence[float]
    ) -> None:
        for number, delay_ms in enumerate(delays_ms):
            self._set(delay_ms)
            for one, other in pairs[number :: len(delays_ms)]:
                asking = self._probers[one.name]
                asking.ask(other.underlay[0])  # ARP forgets as well, and has a delay only here
                self.rows.append(self._row(system, 4, asking.ask(other.eids[0])))
                self._settle()

    def _are_all_idle(self) -> bool:
        states = [request(one.socket, {"op": "status"}) for one in self.lab.agents]
        idle = [peer for state in states for peer in state["peers"] if peer["state"] == "idle"]
        return len(idle) == AGENTS * (AGENTS - 1)

    def _set(self, delay_ms: float) -> None:
        self._delay_s = delay_ms / 1e3
        run("wgmap-chaos", "lab", "set", "--delay", f"{delay_ms}", "--dir", str(self._directory))

    async def _by_hand(self, number: int, family: int) -> Row:
        asking, asked = self._sides(number)
        await self.by_hand.reset()
        self._settle()
        return self._row(BY_HAND, family, self._ask(asking, self.by_hand.eid(asked, family)))

    def _ours(self, number: int, family: int) -> Row:
        for _ in range(TRIES):
            row = self._ours_once(number, family)
            if row.requests:
                return row
        raise RuntimeError("no contact made a lookup")

    def _ours_once(self, number: int, family: int) -> Row:
        asking, asked = self._sides(number)
        self._part(asking, asked)
        self._capture.take()
        eid = asked.eids[0 if family == 4 else 1]
        reply = self._ask(asking, eid)
        seen = self._capture.take()
        found = steps.times(self.lab, asking, seen)
        took = {} if reply.replied is None else steps.durations(reply, found)
        servers = {server.name for server in self.lab.servers}
        requests = [one for one in seen if one.tap in servers and one.kind == "lisp 1"]
        return self._row(OURS, family, reply, len(requests), took)

    def _part(self, asking: AgentEntry, asked: AgentEntry) -> None:
        """Have both forget the other, also where a notification is in transit meanwhile."""
        forget(asking, asked, SETTLE_S + 4 * self._delay_s)

    def _nebula(self, nebula: Nebula, number: int) -> list[Row]:
        asking, asked = self._sides(number)
        if not nebula.reset(asking, self._probers[asking.name]):
            return []  # it did not start in time on a busy machine: no contact was made
        self._settle()
        return [self._row(NEBULA, 4, self._ask(asking, nebula.eid(asked)))]

    def _sides(self, number: int) -> tuple[AgentEntry, AgentEntry]:
        one, other = self._agents
        return (one, other) if number % 2 == 0 else (other, one)

    def _ask(self, asking: AgentEntry, eid: IPAddress) -> Reply:
        return self._probers[asking.name].ask(eid)

    def _row(
        self,
        system: str,
        family: int,
        reply: Reply,
        requests: int = 0,
        took: dict[str, float] | None = None,
    ) -> Row:
        load = round(os.getloadavg()[0], 1)
        delay_ms = self._delay_s * 1e3
        return Row(delay_ms, family, system, reply.took_ms, load, requests, took or {})

    def _settle(self) -> None:
        time.sleep(SETTLE_S + 4 * self._delay_s)


@contextmanager
def _lab() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="wgmap-bench-") as name:
        sizes = ["--servers", "3", "--agents", f"{AGENTS}"]
        try:
            run("wgmap-chaos", "lab", "up", *sizes, "--dir", name, timeout_s=180)
            yield Path(name)
        finally:
            run("wgmap-chaos", "lab", "down", "--dir", name)


async def _measure(options: argparse.Namespace) -> list[Row]:
    with _lab() as directory, ExitStack() as stack:
        bench = Bench(directory, stack)
        try:
            await bench.open(nebula=options.nebula and is_there())
            for delay in options.delay:
                await bench.measure(delay, options.family, options.contacts, options.nebula)
            bench.measure_known(options.delay)
        finally:
            await bench.close()
        return bench.rows


def main() -> int:
    """Measure and write the results."""
    parser = results.parser(__doc__, "first-contact-speed")
    parser.add_argument("--contacts", type=int, default=200, help="for each delay and family")
    parser.add_argument("--nebula", type=int, default=50, help="its contacts for each delay")
    parser.add_argument("--delay", type=float, nargs="+", default=[0.0, 20.0], metavar="MS")
    parser.add_argument("--family", type=int, nargs="+", default=[4, 6], choices=[4, 6])
    options = parser.parse_args()
    rows = asyncio.run(_measure(options))
    results.publish(options, report.section(rows), rows, report.write_csv, report.draw)
    return 0


if __name__ == "__main__":
    sys.exit(main())
