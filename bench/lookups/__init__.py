"""Lookups: the responder's rate, the costs of messages, and LISP compared with gRPC and HTTP."""

from bench.lookups import batches, contacts, protocols, rate
from bench.runner import Benchmark
from bench.samples import Target

BENCHMARK = Benchmark(
    "Lookups, compared with a server in C and with other protocols",
    cases={
        "rate": rate.measure,
        "contacts": contacts.measure,
        "batches": batches.measure,
        "protocols": protocols.measure,
    },
    targets=[Target("contacts/100,000 peers", "contacts/1,000 peers", "processor time", 1.3)],
)
