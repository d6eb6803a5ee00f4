"""Hosts behind NATs: first replies of every pair of kinds, gaps during changes, relay throughput.

One lab has two agents of each kind. Requires root and iperf3. Writes CSV and Markdown.
"""

import argparse
import asyncio
import itertools
import os
import re
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple, TypeVar

import results
from data_plane import listening, throughput
from programs import run
from pyroute2 import netns as namespaces
from pyroute2.conntrack import Conntrack

from wgmap.addresses import Endpoint
from wgmap_chaos.faults import nats
from wgmap_chaos.faults.reconfigure import reconfigure
from wgmap_chaos.lab import commands, shell
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.lab import Lab, forget
from wgmap_chaos.lab.priority import favour, of_lab, run_first
from wgmap_chaos.lab.topology import Nat
from wgmap_chaos.lab.waiting import Deadline
from wgmap_chaos.workloads import nat_paths
from wgmap_cluster.config import CONTROL_PORT

KINDS = (None, *Nat)
WITHOUT_NAT = (None, Nat.FIREWALL)
PINGS, EVERY_S = 10, 0.02
SETTLE_S = 0.2  # no message of a tunnel setup is in transit after that
QUIET_S = 1.5  # the lookups that follow a setup are over: they would reopen a NAT
UNLIMITED = 1000  # megabytes per second
TURNS, TURN_S = 5, 3
_REPLY = re.compile(r"icmp_seq=(\d+) .*time=([\d.]+) ms")


class Pair(NamedTuple):
    """The tunnel setups between two kinds, and the gaps when their NATs restart."""

    family: int  # of the underlay
    initiator: str
    destination: str
    path: str  # "direct", "relay", or both if setups differ
    first_ms: float  # median
    lost: int  # of all pings
    initiator_gap_s: float | None = None
    destination_gap_s: float | None = None


class Change(NamedTuple):
    """What a flow sees of a change, and of the change back."""

    change: str
    peer: str
    gap_s: float
    new_handshake: bool


Row = TypeVar("Row", Pair, Change)


class Bench:
    """A lab with two agents of each kind."""

    def __init__(self, directory: Path) -> None:
        self._site = Lab(directory)
        self._plan = commands.planned(directory, self._site.file)
        agents = self._site.file.agents
        self._left = {one.nat: one for one in agents[: len(KINDS)]}
        self._right = {one.nat: one for one in agents[len(KINDS) :]}

    def prioritize(self, how: Callable[[list[int]], None]) -> None:
        """Raise the lab and this process over other work."""
        how([os.getpid(), *of_lab(self._site.file)])

    async def throughput(self) -> dict[str, list[float]]:
        """Return Mbit/s of one TCP stream on each path, measured in turns."""
        limits = {"relay_rate": UNLIMITED, "relay_total": UNLIMITED}
        await reconfigure(self._site, self._site.server_names, control=limits)
        self.prioritize(favour)
        source, found = self._left[Nat.KEEP], dict[str, list[float]]()
        for target in (self._right[Nat.KEEP], self._right[Nat.SYMMETRIC]) * TURNS:
            async with nat_paths.flowing(source, target):
                path = nat_paths.tunnel(source, target)["path"]
            with listening(target):
                found.setdefault(path, []).append(throughput(source, target.eids[0], TURN_S)[0])
        return found

    async def pairs(self, setups: int) -> AsyncIterator[Pair]:
        """Measure all pairs over IPv4."""
        pairs = list(itertools.product(self._left.values(), self._right.values()))
        rows = [await asyncio.to_thread(self._pair, *pair, setups) for pair in pairs]
        for row, pair in zip(rows, pairs, strict=True):
            gaps = [await self._restart(*pair, behind) for behind in pair]
            yield row._replace(initiator_gap_s=gaps[0], destination_gap_s=gaps[1])

    async def ipv6_pairs(self, setups: int) -> AsyncIterator[Pair]:
        """Measure the hosts without NAT, which register only IPv6 addresses from now on."""
        left, right = ([side[kind] for kind in WITHOUT_NAT] for side in (self._left, self._right))
        no_ipv4 = {"locator": [{"prefix": "0.0.0.0/0", "priority": 255}]}
        await reconfigure(self._site, [one.name for one in left + right], underlay=no_ipv4)
        for source, target in itertools.product(left, right):
            yield await asyncio.to_thread(self._pair, source, target, setups)

    def _pair(self, source: AgentEntry, target: AgentEntry, setups: int) -> Pair:
        argv = ["ping", "-n", f"-c{PINGS}", f"-i{EVERY_S}", "-W3", str(target.eids[0])]
        paths, firsts, lost, tunnel = set(), [], 0, {}
        for _ in range(setups):
            forget(source, target, SETTLE_S)
            self._close_nats(source, target)
            replies = dict(_REPLY.findall(shell.run(shell.inside(source.netns, argv))))
            firsts.append(float(replies.get("1", "inf")))
            lost += PINGS - len(replies)
            time.sleep(SETTLE_S)
            tunnel = Deadline(20).wait(lambda: nat_paths.tunnel(source, target), lambda: "a tunnel")
            paths.add(tunnel["path"])
        forget(source, target, SETTLE_S)
        is_direct = tunnel["path"] == "direct"  # the lab's control tunnels use IPv4
        family = Endpoint.parse(tunnel["endpoint"]).address.version if is_direct else 4
        kinds = source.nat or "none", target.nat or "none"
        return Pair(family, *kinds, " or ".join(sorted(paths)), statistics.median(firsts), lost)

    def _close_nats(self, *agents: AgentEntry) -> None:
        """Have the NATs and firewalls of agents forget all connections but those to servers."""
        names = {one.name for one in agents if one.nat}
        hosts = [one for one in self._plan.agents if one.name in names]
        for netns in {at.netns for one in hosts for at in (one.router or one, one.entrance)}:
            namespaces.pushns(netns)
            try:
                with closing(Conntrack()) as table:
                    for entry in list(table.dump_entries()):
                        if entry.tuple_orig.dport not in {None, CONTROL_PORT}:
                            table.delete(entry)
            finally:
                namespaces.popns()

    async def _restart(
        self, source: AgentEntry, target: AgentEntry, behind: AgentEntry
    ) -> float | None:
        if behind.nat in WITHOUT_NAT:
            return None
        async with nat_paths.flowing(source, target) as record:
            await asyncio.sleep(QUIET_S)
            await nats.reboot(nats.outermost(self._site, behind.name))
            await nat_paths.steady(record)
        forget(source, target, SETTLE_S)
        return record.longest_gap_s

    async def changes(self) -> AsyncIterator[Change]:
        """Measure changes at a host behind a home router, which answers a peer's flow."""
        site, host, phone = self._site, self._left[Nat.KEEP], self._left[Nat.SYMMETRIC].name
        for kind in (None, Nat.KEEP, Nat.SYMMETRIC, Nat.FIREWALL):
            peer, home = self._right[kind], nats.outermost(site, host.name)
            changes = {
                "the NAT gets another address": nats.renumbered(home),
                "the host moves to a phone's network": nats.visiting(site, {host.name: phone}),
            }
            if kind not in WITHOUT_NAT:
                others = self._left[Nat.CGNAT].name, self._right[Nat.CHANGE].name
                both = dict(zip((host.name, peer.name), others, strict=True))
                changes["both hosts move at once"] = nats.visiting(site, both)
            for name, change in changes.items():
                forget(peer, host, SETTLE_S)
                async with nat_paths.flowing(peer, host) as record:
                    before = nat_paths.handshake(peer, host)
                    await asyncio.sleep(QUIET_S)
                    async with change:
                        await nat_paths.steady(record)
                    await nat_paths.steady(record)
                    await nat_paths.wait_for_path(peer, host, nat_paths.best_path(kind, host.nat))
                    is_new = nat_paths.handshake(peer, host) != before
                yield Change(name, kind or "none", record.longest_gap_s, is_new)
            forget(peer, host, SETTLE_S)


def pairs_table(rows: Sequence[Pair]) -> str:
    """Write the pairs, each compared with two hosts without NAT in the same family."""
    plain = {one.family: one.first_ms for one in rows if one.initiator == one.destination == "none"}
    return results.markdown(
        "underlay | initiator | destination | path | first reply, ms | ratio | lost"
        " | gap at initiator, s | gap at destination, s",
        (
            (
                *(f"IPv{one.family}", one.initiator, one.destination, one.path),
                *(f"{one.first_ms:.1f}", f"{one.first_ms / plain[one.family]:.2f}", str(one.lost)),
                *("" if gap is None else f"{gap:.2f}" for gap in one[-2:]),
            )
            for one in rows
        ),
    )


def changes_table(rows: Sequence[Change]) -> str:
    """Write the changes."""
    return results.markdown(
        "change, and back | peer | longest gap, s | new handshake",
        ((*one[:2], f"{one.gap_s:.2f}", "yes" if one.new_handshake else "no") for one in rows),
    )


def throughput_table(found: dict[str, list[float]]) -> str:
    """Write the throughput of each path."""
    medians = {path: statistics.median(each) for path, each in found.items()}
    return results.markdown(
        "path | median, Mbit/s | range | ratio",
        (
            (
                *(path, f"{medians[path]:.0f}", f"{min(each):.0f} to {max(each):.0f}"),
                f"{medians[path] / medians['direct']:.2f}",
            )
            for path, each in found.items()
        ),
    )


async def measure(directory: Path, options: argparse.Namespace) -> tuple[list[str], list[Pair]]:
    """Return the tables of the chosen parts, and the pairs."""
    bench, tables, pairs = Bench(directory), list[str](), list[Pair]()
    if "throughput" in options.parts:
        tables.append(throughput_table(await bench.throughput()))
    bench.prioritize(run_first)
    commands.set_quality(directory, options.delay, 0)
    if "pairs" in options.parts:
        pairs += await _printed(bench.pairs(options.setups))
    if "changes" in options.parts:
        tables.append(changes_table(await _printed(bench.changes())))
    if "pairs" in options.parts:
        pairs += await _printed(bench.ipv6_pairs(options.setups))
        tables.append(pairs_table(pairs))
    return tables, pairs


async def _printed(rows: AsyncIterator[Row]) -> list[Row]:
    found = []
    async for row in rows:
        print(*row, flush=True)
        found.append(row)
    return found


def main() -> int:
    """Run the benchmark."""
    parser, parts = results.parser(__doc__, "nat"), ["throughput", "pairs", "changes"]
    parser.add_argument("--setups", type=int, default=5, help="tunnel setups for each pair")
    parser.add_argument("--delay", type=float, default=20.0, metavar="MS", help="one-way delay")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    options = parser.parse_args()
    behind = [f"--nat=a{number}={kind}" for number, kind in enumerate(KINDS * 2, 1) if kind]
    with tempfile.TemporaryDirectory(prefix="wgmap-nat-") as folder:
        try:
            up = "lab", "up", "--agents", str(2 * len(KINDS)), "--dir", folder
            run("wgmap-chaos", *up, *behind, timeout_s=300)
            tables, pairs = asyncio.run(measure(Path(folder), options))
        finally:
            run("wgmap-chaos", "lab", "down", "--dir", folder)
    results.publish(
        options,
        "\n\n".join(tables),
        pairs,
        lambda path, found: results.write_rows(path, Pair._fields, found),
        lambda *_: None,
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
