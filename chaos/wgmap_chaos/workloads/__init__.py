"""Workloads: flows, probes, simulated clients and operators, which record what they observe."""
