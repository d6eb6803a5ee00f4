"""Decides which of the settings that the map servers assign a host accepts (ADR 23).

Nothing here does I/O. Start reading at ``assignments``.
"""
