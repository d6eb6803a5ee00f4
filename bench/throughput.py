"""TCP throughput of established tunnels, measured with iperf3 and without delay."""

import asyncio
import json
import subprocess
from collections.abc import Iterator, Sequence

from bench.runner import Benchmark, Run
from bench.samples import Sample, Target
from bench.support.processes import spawned, wait_for_line
from wgmap.addresses import IPAddress
from wgmap_chaos.faults.reconfigure import reconfigure
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.by_hand import TunnelByHand
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.lab.topology import Nat
from wgmap_chaos.workloads import nat_paths

UNLIMITED_MB_PER_S = 1000


def measure_direct(run: Run) -> Iterator[Sample]:
    """Compare a tunnel that the agents set up with one configured by hand (the paper's figure 11).

    The packets that reach the agents are counted too: an established flow must bypass them.
    """
    run.require("iperf3")
    with run.lab(agents=2) as lab:
        source, target = lab.file.agents
        by_hand = TunnelByHand(lab)
        run.prioritize(pids=by_hand.pids)
        asyncio.run(establish(source, target))
        addresses = {"by hand": by_hand.address(target), "wgmap": target.eids[0]}
        for _ in range(run.size(7, short=1)):
            for case, address in addresses.items():
                before = count_tun_packets(lab.file.agents)
                yield Sample(case, "throughput", transfer(run, source, target, address), "Mbit/s")
                packets = count_tun_packets(lab.file.agents) - before
                yield Sample(case, "handled by agents", packets, "packets")


def measure_relay(run: Run) -> Iterator[Sample]:
    """Compare a direct path between two NATs with a relay whose rate limits are lifted."""
    run.require("iperf3")
    with run.lab(agents=[Nat.KEEP, Nat.KEEP, Nat.SYMMETRIC]) as lab:
        lift_relay_limits(lab)
        run.prioritize(lab)
        source, direct, relayed = lab.file.agents
        for _ in range(run.size(5, short=1)):
            for case, target in (("direct", direct), ("relayed", relayed)):
                asyncio.run(establish(source, target))
                rate = transfer(run, source, target, target.eids[0])
                yield Sample(case, "throughput", rate, "Mbit/s")


def lift_relay_limits(lab: Lab) -> None:
    """Restart the servers with limits that the machine cannot reach."""
    limits = {"relay_rate": UNLIMITED_MB_PER_S, "relay_total": UNLIMITED_MB_PER_S}
    asyncio.run(reconfigure(lab, lab.server_names, control=limits))
    lab.wait_until_healthy()


async def establish(source: AgentEntry, target: AgentEntry) -> None:
    """Send packets until the tunnel is steady on the best path that the NATs allow."""
    async with nat_paths.flowing(source, target):
        pass


def transfer(run: Run, source: AgentEntry, target: AgentEntry, address: IPAddress) -> float:
    """Run one TCP stream to an address of the target, and return its rate in Mbit/s."""
    server_command = shell.inside(target.netns, ["iperf3", "--server", "--forceflush"])
    with spawned(server_command, stdout=subprocess.PIPE) as server:
        wait_for_line(server, "listening")
        seconds = str(run.size(3, short=1))
        output = Namespace(source.netns).run("iperf3", "-c", str(address), "-t", seconds, "--json")
    return float(json.loads(output)["end"]["sum_received"]["bits_per_second"]) / 1e6


def count_tun_packets(agents: Sequence[AgentEntry]) -> int:
    """Return how many packets the kernel has passed to these agents."""
    total = 0
    for agent in agents:
        [link] = json.loads(Namespace(agent.netns).ip("-s", "-json", "link", "show", agent.tun))
        total += link["stats64"]["tx"]["packets"]
    return total


BENCHMARK = Benchmark(
    "TCP throughput of established tunnels",
    cases={"direct": measure_direct, "relay": measure_relay},
    targets=[Target("direct/wgmap", "direct/by hand", "handled by agents", max_ratio=1.0)],
)
