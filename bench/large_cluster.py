"""The life of a cluster with 100,000 tenants on each engine; ``customers.life`` has the steps."""

from functools import partial

from bench.customers import life
from bench.runner import Benchmark
from wgmap_chaos.lab.topology import Engine

BENCHMARK = Benchmark(
    "Restore, restart, snapshot, join, deletion and backup with 100,000 tenants",
    cases={engine.value: partial(life.measure, engine) for engine in Engine},
)
