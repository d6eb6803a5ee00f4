"""Parses the times that operators type: ``--since`` in the past, and ``--until`` in the future."""

from contextlib import suppress
from datetime import date, datetime, time, timedelta

import click

from wgmap_cluster.cli.command import parse_duration

EXAMPLES = "12h, 10:00, today, yesterday or 2026-12-24"
END_EXAMPLES = "4h, 3d, 18:00, 2027-01-15 or 2027-01-15T18:00+01:00"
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


class PassedError(ValueError):
    """An end date is in the past."""


def parse_end(text: str) -> str:
    """Convert a duration, a day, or a time in the local zone to RFC 3339. Raises ValueError.

    A day is included. A time of day means the next time that the clock shows it.
    """
    now = datetime.now()  # noqa: DTZ005  # as above
    try:
        end = _end(text.strip(), now).astimezone()
    except (OSError, OverflowError, ValueError):
        raise ValueError(f"{text!r} is not like {END_EXAMPLES}") from None
    if end.timestamp() <= now.timestamp():
        raise PassedError(f"{end.isoformat(timespec='minutes')} has passed")
    return end.isoformat(timespec="seconds")


def _end(text: str, now: datetime) -> datetime:
    with suppress(ValueError):
        return now.astimezone() + timedelta(seconds=parse_duration(text))
    with suppress(ValueError):
        return datetime.combine(date.fromisoformat(text), time()) + timedelta(1)
    if ":" in text[:3]:
        today = datetime.combine(now, time.fromisoformat(text.zfill(len("09:00"))))
        return today if now.timestamp() < today.timestamp() else today + timedelta(1)
    return datetime.fromisoformat(text)


until_option = click.option(
    "--until",
    type=parse_end,
    metavar="TIME",
    help=f"End its access then, such as {END_EXAMPLES}. A day is included; the zone is local.",
)
