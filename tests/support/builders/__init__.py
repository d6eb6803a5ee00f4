"""Builders of rows, commands, messages and certificates."""
