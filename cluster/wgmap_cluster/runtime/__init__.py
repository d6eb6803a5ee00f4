"""What each process of a server needs: state directory, capabilities, watchdog and CPU budgets."""
