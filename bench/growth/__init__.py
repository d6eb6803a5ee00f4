"""How server costs grow with the number of peers, and how more servers share the load."""

from bench.growth import hosts, replica, revocation, sharing
from bench.runner import Benchmark
from bench.samples import Target

BENCHMARK = Benchmark(
    "Costs at 100,000 peers without tunnels, and the work that servers share",
    cases={
        "revocation": revocation.measure,
        "replica": replica.measure,
        "servers": sharing.measure,
        "hosts": hosts.measure,
    },
    targets=[
        Target("revocation/100,000 peers", "revocation/1,000 peers", "second revocation", 2.0),
    ],
)
