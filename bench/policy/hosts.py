"""The cost of access rules at real agents, in two equal labs of which one has a policy."""

import asyncio
import itertools
from collections.abc import Iterator
from contextlib import contextmanager

from bench import first_reply, throughput
from bench.runner import Run
from bench.samples import Sample, first_reply_sample
from wgmap_chaos.lab.lab import Lab, forget
from wgmap_chaos.lab.waiting import Deadline
from wgmap_chaos.workloads.flow import FLOW_PORT
from wgmap_chaos.workloads.policies import apply_everywhere, rule

IPERF_PORT = 5201
POLICY = rule("measured", ["*"], ["*"], ["icmp", "tcp/22", f"tcp/{IPERF_PORT}", f"udp/{FLOW_PORT}"])


def measure_first_reply(run: Run) -> Iterator[Sample]:
    """Ping between two hosts that know nothing of each other, without delay."""
    warm_up = run.size(first_reply.WARM_UP_TURNS, short=0)
    with _two_labs(run) as labs:
        directions = {
            case: itertools.cycle(itertools.permutations(lab.file.agents))
            for case, lab in labs.items()
        }
        for turn in range(warm_up + run.size(100, short=2)):
            for case, lab in labs.items():
                source, target = next(directions[case])
                forget(source, target, first_reply.transit_s(0))
                reply_ms = lab.ping(source, target)
                if turn >= warm_up:
                    yield first_reply_sample(case, reply_ms)


def measure_throughput(run: Run) -> Iterator[Sample]:
    """Run one TCP stream through an established tunnel."""
    run.require("iperf3")
    with _two_labs(run) as labs:
        for lab in labs.values():
            asyncio.run(throughput.establish(*lab.file.agents))
        for _ in range(run.size(7, short=1)):
            for case, lab in labs.items():
                source, target = lab.file.agents
                rate = throughput.transfer(run, source, target, target.eids[0])
                yield Sample(case, "throughput", rate, "Mbit/s")


@contextmanager
def _two_labs(run: Run) -> Iterator[dict[str, Lab]]:
    with run.lab(servers=1, agents=2) as plain, run.lab(servers=1, agents=2) as guarded:
        asyncio.run(apply_everywhere(guarded, POLICY))

        def have_filters() -> bool:
            listings = (guarded.run(each.netns, "nft", "list tables") for each in agents)
            return all("_access" in listing for listing in listings)

        agents = guarded.file.agents
        Deadline(60.0).wait(have_filters, lambda: "the agents have their filters")
        yield {"without": plain, "with": guarded}
