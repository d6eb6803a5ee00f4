"""A deterministic simulation of a Raft cluster in virtual time, driven by one seed."""
