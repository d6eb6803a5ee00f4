"""How the status of a cluster and that of an agent begin: the state, and what to do next."""

from collections.abc import Mapping, Sequence
from typing import Any

from wgmap.cli.output import bad, bold, good, warn

PROBLEMS = 3  # after the first line; more would not fit a screen


def head(state: str, text: str, problems: Sequence[Mapping[str, Any]]) -> str:
    """Write the first line, whose ``text`` covers the first problem, and list the next ones."""
    lines = [{"healthy": good, "degraded": warn}.get(state, bad)(f"{state}: {text}")]
    if problems:
        first, *others = problems
        lines[0] += f". {bold('Next:')} {first['fix']}"
        lines += [f"  also: {one['what']}: {one['fix']}" for one in others[:PROBLEMS]]
        if len(others) > PROBLEMS:
            lines.append(f"  and {len(others) - PROBLEMS} more: --json lists all problems")
    return "\n".join(lines)
