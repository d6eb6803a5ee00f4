"""One real agent with up to 5,000 tunnels, all to simulated clients."""

from collections.abc import Iterator
from contextlib import closing

from bench.runner import Benchmark, Run
from bench.samples import LOST, Sample
from bench.support.application import Application
from bench.support.clients import simulated_clients
from bench.support.usage import Meter
from wgmap.clock import now
from wgmap_chaos.crowd.members import Member

WINDOW = 64  # first contacts in progress
PERIOD_S = 10.0  # between two packets to the same peer


def measure(run: Run) -> Iterator[Sample]:
    """Add tunnels in steps. After each step, exchange a packet with every peer every 10 s."""
    sizes = run.size((100, 1000, 5000), short=(20,))
    seconds = run.size(60.0, short=1.0)
    with (
        run.lab(servers=1, agents=1) as lab,
        simulated_clients(run, lab) as fleet,
        closing(Application(lab.file.agents[0].netns)) as application,
    ):
        [agent] = lab.file.agents
        groups = {"agent": [agent.pids["agent"]]}
        if pid := agent.wireguard[agent.data_interface]:  # The kernel's WireGuard has no process.
            groups["agent's wireguard-go"] = [pid]
        fleet.add(max(sizes))
        eids = [Member(number).eid for number in range(max(sizes))]
        previous = 0
        for size in sizes:
            case = f"first contacts/up to {size:,}"
            meter = Meter(groups)
            started_at = now()
            latencies = application.contact(eids[previous:size], WINDOW)
            yield Sample(case, "rate", len(latencies) / (now() - started_at), "per second")
            yield Sample(case, "lost", latencies.count(LOST), "packets")
            for name in groups:
                each_us = 1e6 * meter.cpu_s(name) / len(latencies)
                yield Sample(case, f"{name} time", each_us, "µs each")
            previous = size

            case = f"active/{size:,}"
            # Handshakes and lookups that follow the first contacts end during this exchange.
            application.exchange(eids[:size], PERIOD_S, seconds / 6)
            meter = Meter(groups)
            lost = application.exchange(eids[:size], PERIOD_S, seconds)
            yield Sample(case, "lost", lost, "packets")
            for name in groups:
                yield Sample(case, f"{name} load", meter.cpu_percent(name), "% of a core")
                yield Sample(case, f"{name} memory", meter.memory_mb(name), "MB")


BENCHMARK = Benchmark("One agent with up to 5,000 tunnels", cases={"tunnels": measure})
