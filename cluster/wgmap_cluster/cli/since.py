"""Parses ``--since``, with which ``wgmap audit`` and ``wgmap events`` begin at a time."""

from contextlib import suppress
from datetime import datetime, time, timedelta

from wgmap_cluster.cli.command import parse_duration

EXAMPLES = "12h, 10:00, today, yesterday or 2026-12-24"
_DAYS_AGO = {"today": 0, "yesterday": 1}


def parse_time(text: str) -> int:
    """Convert a duration, a day, or a time in the local zone to a Unix time. Raises ValueError.

    A time of day means the last time that the clock showed it.
    """
    now = datetime.now()  # noqa: DTZ005  # In a fixed zone, days would be wrong around its changes.
    if text in _DAYS_AGO:
        return int((datetime.combine(now, time()) - timedelta(_DAYS_AGO[text])).timestamp())
    with suppress(ValueError):
        return max(0, int(now.timestamp()) - parse_duration(text))
    with suppress(ValueError):
        return max(0, int(datetime.fromisoformat(text).timestamp()))
    with suppress(ValueError):
        if ":" in text:
            today = datetime.combine(now, time.fromisoformat(text.zfill(len("09:00"))))
            is_past = today.timestamp() <= now.timestamp()
            return int((today if is_past else today - timedelta(1)).timestamp())
    raise ValueError(f"{text!r} is not like {EXAMPLES}")
