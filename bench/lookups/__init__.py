"""Lookups: the responder's rate compared with C, and LISP's latency compared with gRPC and HTTP."""

from bench.lookups import protocols, rate
from bench.runner import Benchmark
from bench.samples import Target

BENCHMARK = Benchmark(
    "Lookups, compared with a server in C and with other protocols",
    cases={"rate": rate.measure, "protocols": protocols.measure},
    targets=[
        # A lookup among a million mappings may cost 1.5 times as much as one among ten.
        Target(
            "rate/with keys/10 mappings/wgmap",
            "rate/with keys/1,000,000 mappings/wgmap",
            "answers",
            max_ratio=1.5,
        )
    ],
)
