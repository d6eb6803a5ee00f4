"""Run the commands in the documentation on test hosts, and compare their output."""
