"""Lets a test act as a later release, with a new version of the format of commands and rows."""

from functools import cache

import pytest

from wgmap_cluster.state import commands


def move_to_next_version(patch: pytest.MonkeyPatch, struct: type, field: str = "") -> None:
    """Raise the format's version, and let a struct, or only one of its fields, count as new."""
    patch.setattr(commands, "VERSION", commands.VERSION + 1)
    if field:
        patch.setattr(struct, "ADDED", {field: commands.VERSION}, raising=False)
    else:
        patch.setattr(struct, "SINCE", commands.VERSION, raising=False)
    # Both caches depend on the marks, and would carry results from one test into another.
    for name in ("_may_be_newer", "_nesting_fields"):
        patch.setattr(commands, name, cache(getattr(commands, name).__wrapped__))
