"""``wgmap events``: the recent events of the cluster, or a live stream of new events."""

import json
from collections.abc import Iterator

import click

from wgmap.cli.program import print_result
from wgmap.errors import UnavailableError
from wgmap_cluster.cli.client import Client
from wgmap_cluster.cli.command import given, tenant_filter, with_client
from wgmap_cluster.cli.tables import Row


@click.command()
@click.option("--follow", is_flag=True, help="Keep printing new events.")
@tenant_filter
@with_client
def events(client: Client, follow: bool, tenant: str | None) -> None:
    """Show recent events in the cluster."""
    client.progress.say("waiting for events")
    for event in receive_events(client, tenant, follow=follow):
        if event["event"] == "dropped":
            raise UnavailableError(f"this client was too slow: {event['detail']}")
        client.progress.stop()
        print_result(event, format_event(event))
    if follow:
        raise UnavailableError("the server ended the stream")


def receive_events(client: Client, tenant: str | None = None, *, follow: bool) -> Iterator[Row]:
    """Yield the recent events, or with ``follow`` the new events as they happen."""
    partial_line = b""
    for chunk in client.receive("/v1/events", given({"follow": int(follow), "tenant": tenant})):
        *lines, partial_line = (partial_line + chunk).split(b"\n")
        # Blank lines are the server's keepalives.
        yield from (json.loads(line) for line in lines if line)


def format_event(event: Row) -> str:
    """Format an event as one line: time, kind, subject and detail."""
    tenant = "" if event.get("tenant") in {None, "default"} else f"(tenant {event['tenant']})"
    description = " ".join(filter(None, (event.get("subject"), event.get("detail"), tenant)))
    return f"{event.get('time', '-')}  {event['event']:12}  {description}"
