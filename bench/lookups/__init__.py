"""Lookups: the responder's rate compared with C, and LISP's latency compared with gRPC and HTTP."""

from bench.lookups import protocols, rate
from bench.runner import Benchmark

BENCHMARK = Benchmark(
    "Lookups, compared with a server in C and with other protocols",
    cases={"rate": rate.measure, "protocols": protocols.measure},
)
