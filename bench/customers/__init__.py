"""A cluster whose customers are its tenants, with up to 100,000 of them."""

from bench.customers import answers, memory
from bench.runner import Benchmark

BENCHMARK = Benchmark(
    "Status, pages, metrics and memory, from 1,000 to 100,000 tenants",
    cases={"answers": answers.measure, "memory": memory.measure},
    targets=[*answers.TARGETS, *memory.TARGETS],
    x_metric=answers.TENANTS,
    y_unit="ms",
)
