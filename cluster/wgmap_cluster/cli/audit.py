"""``wgmap audit``: the audit log of the changes that operators have made."""

from collections.abc import Iterator
from itertools import chain, islice
from typing import Any

import click

from wgmap.cli.api_client import Client, Values
from wgmap_cluster.cli.command import Report, given, tenant_filter, with_client
from wgmap_cluster.cli.paging import fetch_first, print_pages, row_limit, row_limit_option
from wgmap_cluster.cli.tables import format_table
from wgmap_cluster.cli.times import EXAMPLES, parse_time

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
COLUMNS = {field: field for field in FIELDS}
MAX_PAGE_ENTRIES = 10_000  # the largest limit of /v1/audit


def parse_since(text: str) -> dict[str, int]:
    """Convert ``--since`` (an entry number or a time) to query parameters. Raises ValueError."""
    return {"since": int(text)} if text.isdecimal() else {"since_time": parse_time(text)}


@click.command()
@row_limit_option
@click.option(
    "--since",
    type=parse_since,
    metavar="N|TIME",
    help=f"Begin after the entry with number N, or at a time: {EXAMPLES}.",
)
@tenant_filter
@with_client
def audit(
    client: Client, limit: int | None, since: dict[str, int] | None, tenant: str | None
) -> Report | None:
    """Show the audit log of changes by operators.

    With a limit, it shows the newest entries, or with --since the first ones after that.
    """
    query = given({"tenant": tenant})
    limit = row_limit(limit)
    if not limit:
        pages = _fetch_pages(client, query, since or {"since": 0}, MAX_PAGE_ENTRIES)
        print_pages(client, pages, COLUMNS)
        return None
    more = ""
    if since:
        pages = _fetch_pages(client, query, since, min(limit + 1, MAX_PAGE_ENTRIES))
        found = chain.from_iterable(pages)
        entries = list(islice(found, limit))
        if next(found, None):
            more = f"there are more; continue with --since {entries[-1]['number']}, or --limit 0"
    else:
        newest = fetch_first(client, "/v1/audit/search", query, limit)
        entries = newest.rows[::-1]
        if newest.after is not None:
            more = "there are more before these; use --since, or --limit 0"
    return Report(entries, format_table(entries, COLUMNS), more=more)


def _fetch_pages(
    client: Client, query: Values, start: Values, page_size: int
) -> Iterator[list[Any]]:
    """Yield the pages of entries from a start (``parse_since``), each when it is needed."""
    while True:
        entries = client.get("/v1/audit", {**query, **start, "limit": page_size})
        yield entries
        if len(entries) < page_size:
            return
        start = {"since": entries[-1]["number"]}
