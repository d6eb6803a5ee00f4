"""Decides which settings a host accepts from those that the map servers assign (ADR 23).

Nothing here does I/O. Start reading at ``assignments``.
"""
