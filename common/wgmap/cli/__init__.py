"""Helpers shared by all command-line programs: click setup, output, progress and exit codes."""
