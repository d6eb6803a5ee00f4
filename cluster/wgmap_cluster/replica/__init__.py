"""The replica process: it owns the log and the state, and streams rows to other processes."""
