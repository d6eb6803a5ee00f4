"""Fetches the rows that a command's list prints: all of them, or one page.

With ``--json``, and in a small cluster, a list has all rows. In a large cluster a table has one
page, and a notice says how to see more. ``--limit`` overrides both. A command takes
``page_options`` and ``search_option``, and passes their values to ``fetch_rows``.
"""

import shlex
from typing import Any, NamedTuple

import click

from wgmap.cli.api_client import Client, ListPage, Values
from wgmap.cli.program import wants_json
from wgmap.errors import ConfigError
from wgmap_cluster.cli.command import Decorator, combine, given

MAX_PAGE_ROWS = 1000  # the API's largest limit
TABLE_ROWS = 100  # of a large cluster's table, unless --limit is given
# ``SMALL_CLUSTER_TENANTS`` and the default tenant. Importing the state would slow every command.
SMALL_CLUSTER_ROWS = 257

page_options = combine(
    click.option(
        "--limit",
        type=click.IntRange(min=0),
        metavar="N",
        help=f"Maximum number of rows; 0: all. Default: all, but {TABLE_ROWS} without --json in a"
        f" cluster of more than {SMALL_CLUSTER_ROWS - 1} tenants.",
    ),
    click.option("--after", metavar="CURSOR", help="Continue a list, as the notice after it says."),
)


class Listing(NamedTuple):
    """The rows of a list, and the notice for its ``Report``."""

    rows: list[Any]
    notice: str = ""  # says how to see more rows; empty if there are none


def search_option(subject: str) -> Decorator:
    """Return the option ``--search``. ``subject`` completes "Match a part of ..." in its help."""
    return click.option("--search", metavar="TEXT", help=f"Match a part of {subject}.")


def fetch_rows(
    client: Client, path: str, options: Values, unlimited: Values | None = None
) -> Listing:
    """Fetch a list's rows, as many as the options ask for. Raises the errors of ``Client``.

    ``options`` are the command's: ``limit``, ``after`` and the list's filters, with None for those
    that were not given. ``unlimited`` has the parameters that ask for all rows, if the list needs
    any.
    """
    query = given(options)
    limit = row_limit(client, query.pop("limit", None))
    everything = {**query, **(unlimited or {})}
    if not limit:
        return Listing(client.get(path, everything))
    try:
        page = _fetch_pages(client, path, query, limit)
    except ConfigError:
        # Some lists of release 0.3 refuse ``limit``, and have no cursor with which a table
        # could be continued. Any other mistake in the query is reported again.
        return Listing(client.get(path, everything)[: options.get("limit")])
    return Listing(page.rows, "" if page.after is None else more_notice(page.after, page.total))


def row_limit(client: Client, option: int | None) -> int:
    """Return how many rows to print, or 0 for all, given the value of ``--limit``."""
    if option is not None:
        return option
    return TABLE_ROWS if not wants_json() and _is_large(client) else 0


def more_notice(cursor: str, total: int | None) -> str:
    """Return the notice that says how to see the rows after a page."""
    count = "" if total is None else f", {total:,} in all"
    return f"there are more{count}; use --after {shlex.quote(cursor)}, --search, or --limit 0"


def _fetch_pages(client: Client, path: str, query: Values, limit: int) -> ListPage:
    """Return up to ``limit`` rows as one page, although the API may need several."""
    rows: list[Any] = []
    while True:
        page = client.get_page(path, {**query, "limit": min(limit - len(rows), MAX_PAGE_ROWS)})
        rows += page.rows
        if page.after is None or len(rows) >= limit:
            return page._replace(rows=rows)
        query = {**query, "after": page.after}


def _is_large(client: Client) -> bool:
    """Return whether the caller sees more tenants than a small cluster has."""
    return (client.get_page("/v1/tenants", {"limit": 1}).total or 0) > SMALL_CLUSTER_ROWS
