"""The CPU time of every command and route, in a small and in a large cluster.

Each case starts a real server of its own. CPU time counts, so other load matters little.
"""

from bench.commands import bulk, requests, starts
from bench.runner import Benchmark

BENCHMARK = Benchmark(
    "Every command and route with 100 and with 50,000 peers; starts, lists, imports and renewals",
    cases={
        "requests": requests.measure,
        "starts": starts.measure,
        "imports": bulk.measure_imports,
        "renewal": bulk.measure_renewal,
    },
    targets=[*requests.TARGETS, *starts.TARGETS, *bulk.TARGETS],
)
