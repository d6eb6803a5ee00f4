"""A cluster whose customers are its tenants, with up to 100,000 of them."""

from bench.customers import answers
from bench.runner import Benchmark

BENCHMARK = Benchmark(
    "Status, pages and metrics, from 1,000 to 100,000 tenants",
    cases={"answers": answers.measure},
    targets=answers.TARGETS,
    x_metric=answers.TENANTS,
    y_unit="ms",
)
