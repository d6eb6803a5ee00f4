"""The runtime of a server's processes: state directory, capabilities, watchdog and CPU budgets."""
