"""How server costs grow with the number of peers, and how more servers share the load."""

from bench.growth import presence, replica, revocation, sharing
from bench.runner import Benchmark
from bench.samples import Target

BENCHMARK = Benchmark(
    "Costs of a large fleet without tunnels, and the work that servers share",
    cases={
        "revocation": revocation.measure,
        "replica": replica.measure,
        "presence": presence.measure,
        "servers": sharing.measure,
    },
    targets=[
        Target("revocation/100,000 peers", "revocation/1,000 peers", "second revocation", 2.0),
        Target.at_most(f"presence/{presence.HOSTS:,} hosts", "load", 0.15),
    ],
)
