"""Lookups: the responder's rate, the costs of messages, and LISP compared with gRPC and HTTP."""

from bench.lookups import batches, contacts, million, moves, protocols, rate
from bench.lookups.batches import WORK
from bench.runner import Benchmark
from bench.samples import Target
from bench.sizing import MILLION
from bench.unit_costs import CURRENT, PREVIOUS


def _of_previous_release(kind: str, baseline: str, max_ratio: float) -> Target:
    cases = f"batches/{kind}/{CURRENT}", f"batches/{baseline}/{PREVIOUS}"
    return Target(*cases, "processor time", max_ratio)


BENCHMARK = Benchmark(
    "Lookups, compared with a server in C, the previous release and other protocols",
    cases={
        "rate": rate.measure,
        "contacts": contacts.measure,
        "batches": batches.measure,
        "moves": moves.measure,
        "million": million.measure,
        "protocols": protocols.measure,
    },
    targets=[
        Target("contacts/100,000 peers", "contacts/1,000 peers", "processor time", 1.3),
        _of_previous_release("contact", "contact", 0.45),
        _of_previous_release("check", "contact", 0.45),
        _of_previous_release(WORK, WORK, 0.15),
        Target.at_most(f"million/{MILLION:,} hosts", "unanswered", 0.1),
    ],
)
