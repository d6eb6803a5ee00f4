"""``wgmap events``: the recent events of the cluster, or a live stream of new events."""

import time
from collections.abc import Iterable, Iterator
from datetime import datetime
from itertools import dropwhile
from urllib.parse import quote

import click

from wgmap import text
from wgmap.cli.api_client import Client
from wgmap.cli.program import print_result
from wgmap.errors import ConfigError, GoneError, UnavailableError
from wgmap_cluster.cli.command import given, print_more, tenant_filter, with_client
from wgmap_cluster.cli.paging import row_limit, row_limit_option
from wgmap_cluster.cli.tables import Row
from wgmap_cluster.cli.times import EXAMPLES, parse_time

RECONNECT_S = 1.0


@click.command()
@click.option("--follow", is_flag=True, help="Keep printing new events, also if a server fails.")
@click.option("--after", metavar="ID", help="Begin after this event; --json shows the IDs.")
@click.option("--since", type=parse_time, metavar="TIME", help=f"Begin at a time: {EXAMPLES}.")
@row_limit_option
@tenant_filter
@with_client
def events(
    client: Client,
    follow: bool,
    after: str | None,
    since: int | None,
    limit: int | None,
    tenant: str | None,
) -> None:
    """Show recent events in the cluster.

    With a limit, it shows the newest events, or with --after or --since the first ones from there.
    """
    if follow and limit:
        raise ConfigError("--limit cannot be combined with --follow")
    if since is not None and (follow or after):
        raise ConfigError("--since cannot be combined with --follow or --after")
    client.progress.say("waiting for events")
    received: Iterable[Row]
    more = ""
    if follow:
        received = _follow_events(client, tenant, after)
    else:
        received = receive_events(client, tenant, after, follow=False)
        if since is not None:
            received = dropwhile(lambda event: _unix_time(event) < since, received)
        if limit := row_limit(limit):
            received, more = _cut(list(received), limit, from_start=bool(after or since))
    for event in received:
        client.progress.stop()
        print_result(event, format_event(event))
    print_more(more)


def _unix_time(event: Row) -> float:
    return datetime.fromisoformat(event["time"]).timestamp()


def _cut(found: list[Row], limit: int, *, from_start: bool) -> tuple[list[Row], str]:
    """Return the first or the last events, and the notice that says how to see the others."""
    if len(found) <= limit:
        return found, ""
    more = f"there are more, {len(found):,} in all"
    if from_start:  # What the server has observed itself has no ID.
        ids = [event["id"] for event in found[:limit] if event["id"]]
        advice = f"--after {ids[-1]}, or " if ids else ""
        return found[:limit], f"{more}; use {advice}--limit 0"
    return found[-limit:], f"{more}; use --limit 0"


def _follow_events(client: Client, tenant: str | None, after: str | None) -> Iterator[Row]:
    """Yield each new event once, and resume on any reachable server when a stream ends."""
    last_failure = ""
    while True:
        try:
            for event in receive_events(client, tenant, after, follow=True):
                if event["event"] == "dropped":
                    raise GoneError(event["detail"])
                after = event["id"] or after
                last_failure = ""
                if event["event"] != "started":
                    yield event
        except UnavailableError as error:
            if after is None:
                raise
            if str(error) != last_failure:
                client.progress.stop()
                click.echo(f"wgmap: {error}; trying again", err=True)
            last_failure = str(error)
        time.sleep(RECONNECT_S)


def receive_events(
    client: Client,
    tenant: str | None = None,
    after: str | None = None,
    *,
    follow: bool,
    subject: str | None = None,
) -> Iterator[Row]:
    """Yield the recent events or those after an ID, and with ``follow`` the new ones."""
    query = given({"follow": int(follow), "tenant": tenant, "subject": subject})
    headers = {"Last-Event-ID": quote(after)} if after else {}
    partial_line = b""
    for chunk in client.receive("/v1/events", query, headers=headers):
        *lines, partial_line = (partial_line + chunk).split(b"\n")
        # Blank lines are the server's keepalives.
        yield from (text.loads(line) for line in lines if line)


def format_event(event: Row) -> str:
    """Format an event as one line: time, kind, subject and detail."""
    tenant = "" if event.get("tenant") in {None, "default"} else f"(tenant {event['tenant']})"
    description = " ".join(filter(None, (event.get("subject"), event.get("detail"), tenant)))
    return f"{event.get('time', '-')}  {event['event']:12}  {description}"
