"""Costs that must not grow with the fleet, and work that more servers must share."""

from bench.growth import replica, revocation, sharing
from bench.runner import Benchmark
from bench.samples import Target

BENCHMARK = Benchmark(
    "Costs at 100,000 peers without tunnels, and the work that servers share",
    cases={
        "revocation": revocation.measure,
        "replica": replica.measure,
        "servers": sharing.measure,
    },
    targets=[
        Target("revocation/100,000 peers", "revocation/1,000 peers", "second revocation", 2.0),
        Target("replica/all/100,000 peers", "replica/all/10,000 peers", "longest stop", 2.0),
        Target("servers/6 servers", "servers/3 servers", "work of a responder", 0.6),
    ],
)
