"""Fetches the rows that a command's list prints: all of them, or one page.

Only a terminal gets a page, followed by a notice that says how to see more. A pipe and ``--json``
get every row, and ``--limit`` overrides both: see ``row_limit``. Most commands take
``page_options`` and ``search_option``, and pass their values to ``fetch_rows``. ``print_listing``
prints its result. The lists that the API gives only in pages are printed as those arrive, by
``print_pages``. Neither keeps more than two pages in memory.
"""

import json
import shlex
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any, NamedTuple

import click

from wgmap import text
from wgmap.cli.api_client import MAX_RESPONSE_BYTES, Client, ListPage, Values
from wgmap.cli.output import echo
from wgmap.cli.program import print_result, wants_json, wants_page
from wgmap.errors import UnavailableError
from wgmap_cluster.cli.command import Decorator, combine, given, print_more, resources
from wgmap_cluster.cli.tables import Columns, Row, format_long_table, format_table

MAX_PAGE_ROWS = 1000  # the API's largest limit
TERMINAL_ROWS = 100  # of a list on a terminal, unless --limit is given
_UNSPOOLED_BYTES = 256 << 10

row_limit_option = click.option(
    "--limit",
    type=click.IntRange(min=0),
    metavar="N",
    help=f"Maximum number of rows; 0: all. Default: {TERMINAL_ROWS} on a terminal without --json,"
    " or else all.",
)
page_options = combine(
    row_limit_option,
    click.option("--after", metavar="CURSOR", help="Continue a list, as the notice after it says."),
)


class _Spooled:
    """All rows of a list, in a temporary file. The server would not wait for a slow reader."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        from tempfile import SpooledTemporaryFile  # noqa: PLC0415  # slow to import

        file = SpooledTemporaryFile(_UNSPOOLED_BYTES)  # noqa: SIM115  # closed with the command
        self._file = resources().enter_context(file)
        for chunk in chunks:
            self._file.write(chunk)
            if self._file.tell() > MAX_RESPONSE_BYTES:
                raise UnavailableError(f"the list has over {MAX_RESPONSE_BYTES} bytes")

    def __iter__(self) -> Iterator[Any]:
        """Yield the rows of the JSON array, whose lines end between two of them."""
        self._file.seek(0)
        while lines := self._file.readlines(_UNSPOOLED_BYTES):
            rows = b"".join(lines).strip().removeprefix(b"[").rstrip(b",]")
            try:
                yield from text.loads(b"[%b]" % rows)
            except ValueError as error:
                raise UnavailableError("the server's list is not valid JSON") from error


class Listing(NamedTuple):
    """The rows of a list, which can be read several times, and the notice after them."""

    rows: Iterable[Any]
    more: str = ""  # says how to see more rows; empty if there are none


def search_option(subject: str) -> Decorator:
    """Return the option ``--search``. ``subject`` completes "Match a part of ..." in its help."""
    return click.option("--search", metavar="TEXT", help=f"Match a part of {subject}.")


def fetch_rows(
    client: Client, path: str, options: Values, unlimited: Values | None = None
) -> Listing:
    """Fetch a list's rows, as many as the options ask for. Raises the errors of ``Client``.

    ``options`` are the command's: ``limit``, ``after`` and the list's filters, with None for those
    that were not given. ``unlimited`` has the parameters that ask for all rows, if the list needs
    any. All rows come in one response: for each page the server may have to sort the whole table,
    and a row whose rank changes between two pages would be missed.
    """
    query = given(options)
    limit = row_limit(query.pop("limit", None))
    if not limit:
        return Listing(_Spooled(client.receive(path, {**query, **(unlimited or {})})))
    page = fetch_first(client, path, query, limit)
    return Listing(page.rows, "" if page.after is None else more_notice(page.after, page.total))


def row_limit(option: int | None) -> int:
    """Return how many rows to print, or 0 for all, given the value of ``--limit``."""
    if option is not None:
        return option
    return TERMINAL_ROWS if wants_page() else 0


def more_notice(cursor: str, total: int | None) -> str:
    """Return the notice that says how to see the rows after a page."""
    count = "" if total is None else f", {total:,} in all"
    return f"there are more{count}; use --after {shlex.quote(cursor)}, --search, or --limit 0"


def fetch_first(client: Client, path: str, query: Values, limit: int) -> ListPage:
    """Return up to ``limit`` rows as one page, although the API may need several."""
    rows: list[Any] = []
    while True:
        page = client.get_page(path, {**query, "limit": min(limit - len(rows), MAX_PAGE_ROWS)})
        rows += page.rows
        if page.after is None or len(rows) >= limit:
            return page._replace(rows=rows)
        query = {**query, "after": page.after}


def print_listing(
    client: Client, listing: Listing, columns: Columns, as_row: Callable[[Any], Row] = dict
) -> None:
    """Print a list, and how to see more. ``as_row`` converts each of its views for the table."""
    rows = iter(listing.rows if wants_json() else map(as_row, listing.rows))
    print_pages(client, iter(lambda: list(islice(rows, MAX_PAGE_ROWS)), []), columns)
    print_more(listing.more)


def print_pages(client: Client, pages: Iterable[list[Any]], columns: Columns) -> None:
    """Print a list as a table or as one JSON array, while its later pages are being fetched.

    If a request fails, the output ends early, and the command with that error.
    """
    rest = filter(None, pages)
    first = list(islice(rest, 2))
    client.progress.stop()
    if len(first) < 2:
        rows = first[0] if first else []
        print_result(rows, "" if wants_json() else format_table(rows, columns), indent=2)
        return
    pages = chain(first, rest)
    for lines in _format_long_array(pages) if wants_json() else format_long_table(pages, columns):
        echo(lines)


def _format_long_array(pages: Iterable[list[Any]]) -> Iterator[str]:
    """Yield the lines of one JSON array with the rows of all pages, of which none is empty."""
    lines = "["
    separator = ""
    for rows in pages:
        yield lines + separator
        lines = json.dumps(rows, indent=2).removeprefix("[\n").removesuffix("\n]")
        separator = ","
    yield f"{lines}\n]"
