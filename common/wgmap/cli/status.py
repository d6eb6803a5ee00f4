"""The health summary at the top of ``wgmap status`` and ``wgmap-agent status``."""

from collections.abc import Mapping, Sequence
from typing import Any

from wgmap.cli.output import bad, bold, good, warn

MAX_OTHER_PROBLEMS = 3  # More would push the rest of the status off the screen.


def format_health(
    state: str, summary: str, problems: Sequence[Mapping[str, Any]], subject: str = ""
) -> str:
    """Format a health summary: the state and the first problem's fix, then the other problems.

    Each problem has the keys ``what`` and ``fix``. ``summary`` already describes the first problem.
    With a ``subject`` the first line begins "SUBJECT is STATE".
    """
    colour = {"healthy": good, "degraded": warn}.get(state, bad)
    headline = colour(f"{state}: {summary}")
    if subject:
        headline = f"{bold(subject)} is {headline}"
    if not problems:
        return headline
    first, *others = problems
    lines = [f"{headline}. {bold('Next:')} {first['fix']}"]
    lines += [f"  also: {other['what']}: {other['fix']}" for other in others[:MAX_OTHER_PROBLEMS]]
    if len(others) > MAX_OTHER_PROBLEMS:
        lines.append(f"  and {len(others) - MAX_OTHER_PROBLEMS} more: --json lists all problems")
    return "\n".join(lines)
