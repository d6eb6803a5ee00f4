"""The replica process: it owns the log and the state, and streams changes to the others."""
