"""The history of a run: its records, in memory and in a file."""
