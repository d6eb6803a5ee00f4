"""Faults: actions that inject, verify and heal them, and the choice of their victims."""
