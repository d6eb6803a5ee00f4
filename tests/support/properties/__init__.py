"""Invariants that tests and fuzzers share."""
