"""The benchmarks and their runner, ``python -m bench``. See docs/internals/benchmarks.md."""
