"""The test harness: labs in network namespaces, workloads, faults and checkers."""
