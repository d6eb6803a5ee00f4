"""The replica process: owns the log and the state, and feeds the other processes."""
