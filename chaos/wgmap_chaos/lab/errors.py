"""The error types of the lab."""

from wgmap.errors import WgmapError


class LabError(WgmapError):
    """A step of a lab failed; the text says which, and shows what the program printed."""

    has_lines = True


class StuckError(LabError):
    """A timeout: an awaited event has not occurred by its deadline."""
