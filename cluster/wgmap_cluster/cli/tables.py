"""Formats the API's responses as plain tables and lists of fields, which scripts can split."""

import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, TypeAlias

from wgmap.addresses import Endpoint
from wgmap.cli.output import align_columns, bad, bold, column_widths, format_key, good, warn

Row: TypeAlias = Mapping[str, Any]
Columns: TypeAlias = Mapping[str, str]  # title -> field of a row

_OPTIONAL_FIELDS = "description", "owner", "unlocked_until", "unlocked_from", "until"
STATE_COLOURS = {
    "registered": good,
    "enrolled": warn,
    "active": good,
    "online": good,
    "offline": warn,
    "suspended": warn,
    "revoked": bad,
    "leader": bold,
    "candidate": warn,
    "unreachable": bad,
}


def format_table(rows: Iterable[Row], columns: Columns) -> str:
    """Format one line for each row, under a header in capitals."""
    rows = list(rows)
    columns = _used(columns, rows)
    return align_columns([_header(columns), *_cells(rows, columns)])


def format_long_table(pages: Iterable[list[Row]], columns: Columns) -> Iterator[str]:
    """Yield a table's lines for each page of rows, without waiting for the later pages.

    A column widens from the page that needs it, and empty columns stay.
    """
    header = [_header(columns)]
    widths = column_widths(header)
    for rows in pages:
        lines = [*header, *_cells(rows, columns)]
        widths = list(map(max, widths, column_widths(lines)))
        yield align_columns(lines, widths)
        header = []


def _header(columns: Columns) -> list[str]:
    return [bold(title.upper()) for title in columns]


def _cells(rows: list[Row], columns: Columns) -> list[list[str]]:
    return [[format_value(field, row.get(field)) for field in columns.values()] for row in rows]


def format_fields(row: Row, columns: Columns) -> str:
    """Format a single row with one ``title: value`` on each line."""
    columns = _used(columns, [row])
    return align_columns(
        [[bold(f"{title}:"), format_value(field, row[field])] for title, field in columns.items()]
    )


def _used(columns: Columns, rows: list[Row]) -> Columns:
    """Return a table's columns, without the optional ones for which no row has a value.

    A description must be the last: its text has spaces, and characters of any width and direction.
    """
    return {
        title: field
        for title, field in columns.items()
        if field not in _OPTIONAL_FIELDS or any(row.get(field) for row in rows)
    }


def format_value(field: str, value: Any) -> str:
    """Format a JSON value. Null and the empty list become ``-``, and an object is an endpoint.

    The field's name selects the format of a duration (``*_s``), a key (``*key``) and a ``state``.
    """
    if value is None or value == []:
        return "-"
    if isinstance(value, list):
        return " ".join(format_value(field, item) for item in value)
    if isinstance(value, dict):
        return str(Endpoint(ipaddress.ip_address(value["address"]), value["port"]))
    return _format_scalar(field, value)


def _format_scalar(field: str, value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if field.endswith("_s"):
        return format_duration(value)
    if field == "last_seen" or field.endswith("until"):
        return format_age(value) if field == "last_seen" else format_local_time(value)
    if field.endswith("key"):
        return format_key(value) or "-"
    if field == "state" and value in STATE_COLOURS:
        return STATE_COLOURS[value](value)
    return str(value)


def format_local_time(time: str) -> str:
    """Format an RFC 3339 timestamp in the local zone, which it shows."""
    return datetime.fromisoformat(time).astimezone().isoformat(timespec="minutes")


def format_age(time: str) -> str:
    """Format the time that has passed since an RFC 3339 timestamp."""
    age = datetime.now(UTC) - datetime.fromisoformat(time)
    return format_duration(max(0, int(age.total_seconds())))


def format_duration(seconds: float) -> str:
    """Format seconds in the largest unit that gives a number of at least 2."""
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"
