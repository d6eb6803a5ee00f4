"""Checkers: pure functions that find violated guarantees in a history."""
