"""The costs of access rules: at agents, in a responder's lookups, and of a change."""

from bench.policy import change, hosts, lookups, packets
from bench.runner import Benchmark
from bench.samples import Target

BENCHMARK = Benchmark(
    "First replies, throughput and lookups with and without a policy, and the time for a change",
    cases={
        "first reply": hosts.measure_first_reply,
        "throughput": hosts.measure_throughput,
        "lookups": lookups.measure,
        "packets": packets.measure,
        "change": change.measure,
    },
    targets=[
        Target("first reply/with", "first reply/without", "first reply", max_ratio=1.2),
        Target("lookups/with", "lookups/without", "processor time", max_ratio=1.5),
        Target("packets/host/60 grants", "packets/host/4 grants", "processor time", 1.2),
        Target("packets/gateway/60 grants", "packets/gateway/4 grants", "processor time", 1.2),
    ],
)
