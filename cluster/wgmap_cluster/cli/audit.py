"""``wgmap audit``: the audit log of the changes that operators have made."""

from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

import click

from wgmap.cli.api_client import Client
from wgmap_cluster.cli.command import Report, given, parse_duration, tenant_filter, with_client
from wgmap_cluster.cli.tables import format_table

FIELDS = (
    "number",
    "time",
    "server",
    "operator",
    "address",
    "tenant",
    "action",
    "subject",
    "detail",
)
_DAYS_AGO = {"today": 0, "yesterday": 1}


def parse_since(text: str) -> dict[str, int]:
    """Convert ``--since`` (an entry number or a time) to query parameters. Raises ValueError."""
    if text.isdecimal():
        return {"since": int(text)}
    now = datetime.now().astimezone()
    if text in _DAYS_AGO:
        midnight = now.replace(hour=0, minute=0, second=0)
        return {"since_time": int((midnight - timedelta(_DAYS_AGO[text])).timestamp())}
    with suppress(ValueError):
        return {"since_time": max(0, int(now.timestamp()) - parse_duration(text))}
    with suppress(ValueError):
        return {"since_time": max(0, int(datetime.fromisoformat(text).timestamp()))}
    raise ValueError(f"{text!r} is not like 120, 12h, today, yesterday or 2026-12-24")


@click.command()
@click.option("--limit", default=100, metavar="N", help="Maximum number of entries. Default: 100.")
@click.option(
    "--since",
    type=parse_since,
    metavar="N|TIME",
    help="Begin after the entry with number N, or at a time: 12h, today, yesterday or 2026-12-24.",
)
@tenant_filter
@with_client
def audit(client: Client, since: dict[str, int] | None, **query: Any) -> Report:
    """Show the audit log of changes by operators."""
    entries = client.get("/v1/audit", given(query) | (since or {}))
    notice = ""
    if since and entries and len(entries) == query["limit"]:
        notice = f"there may be more; continue with --since {entries[-1]['number']}"
    return Report(entries, format_table(entries, {field: field for field in FIELDS}), notice=notice)
