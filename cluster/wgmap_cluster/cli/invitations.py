"""``wgmap invite`` and ``wgmap invitation``: create, list and withdraw invitations."""

from collections.abc import Iterable, Sequence
from typing import Any

import click

from wgmap.cli.api_client import Client, path_segment, with_query
from wgmap.cli.program import wants_page
from wgmap.errors import ConfigError
from wgmap_cluster.cli.command import (
    Report,
    given,
    parse_duration,
    tenant_filter,
    tenant_option,
    with_client,
)
from wgmap_cluster.cli.paging import fetch_rows, page_options, print_listing, search_option
from wgmap_cluster.cli.peers import shared_settings
from wgmap_cluster.cli.tables import Columns, Row, format_duration, format_local_time, format_table
from wgmap_cluster.cli.trust.environment import registrar_for

COLUMNS = {
    "id": "id",
    "name": "name",
    "tenant": "tenant",
    "joined": "joined",
    "last joined": "last",
    "state": "state",
    "expires in": "expires_s",
    "access until": "until",
}

valid_option = click.option(
    "--valid",
    "valid_s",
    type=parse_duration,
    default="1h",
    show_default=True,
    metavar="TIME",
    help="How long the invitation is valid, such as 90s, 12h or 2d.",
)


@click.command()
@click.argument(
    "name",
    required=False,
    help="Name of the new peer. {host} stands for its host name, which is the default, and {n} for"
    " the number in its addresses.",
)
@shared_settings
@click.option(
    "--uses", default=1, show_default=True, metavar="N", help="Number of hosts that may join."
)
@valid_option
@click.option(
    "--replace", is_flag=True, help="Let the host take over the name and addresses of peer NAME."
)
@tenant_option
@with_client
def invite(client: Client, tenant: str | None, **options: Any) -> Report:
    """Print an invitation with which a host can join.

    Without --prefix, the host gets the next free addresses. Only the invitation is printed on
    standard output, so it can be piped into `wgmap-agent join`.
    """
    created = registrar_for(client, tenant).invite(given(options))
    hosts = "one host" if options["uses"] == 1 else f"{options['uses']} hosts"
    terms = f"{hosts}, within {format_duration(created['valid_s'])}"
    if options["until"]:
        terms += f", with access until {format_local_time(options['until'])}"
    notice = f"invitation {created['id']}: {terms}; on the host: sudo wgmap-agent join"
    return Report(
        created, created["invitation"], notice=notice, warnings=created.get("warnings", ())
    )


@click.group()
def invitation() -> None:
    """List and withdraw invitations."""


@invitation.command("list")
@tenant_filter
@search_option("an ID, name, description, tag, tenant, person or last host")
@page_options
@with_client
def list_invitations(client: Client, **options: Any) -> None:
    """List the invitations and how many hosts have joined."""
    listing = fetch_rows(client, "/v1/invitations", options)
    if options["limit"] is None and wants_page() and not listing.more:
        # A page is in the order of the random IDs, and only the whole list in that of creation.
        listing = fetch_rows(client, "/v1/invitations", options | {"limit": 0})
    print_listing(client, listing, _columns(listing.rows), _row)


@invitation.command("withdraw")
@click.argument(
    "invitation_id", metavar="ID", required=False, help="ID, as shown by `wgmap invitation list`."
)
@click.option("--person", metavar="NAME", help="Withdraw all open invitations of this person.")
@with_client
def withdraw_invitation(client: Client, invitation_id: str | None, person: str | None) -> Report:
    """Withdraw an invitation, so that no more hosts can join."""
    if (invitation_id is None) == (person is None):
        raise ConfigError("give either an ID or --person")
    if invitation_id is None:
        views = client.change("DELETE", with_query("/v1/invitations", {"person": person}), {})
        notice = "" if views else f"{person} has no open invitations; see wgmap invitation list"
        return Report(views, _format_invitations(views), notice=notice, warnings=_reminders(views))
    view = client.change("DELETE", f"/v1/invitations/{path_segment(invitation_id)}", {})
    return Report(view, _format_invitations([view]), warnings=_reminders([view]))


def _reminders(withdrawn: Sequence[Row]) -> list[str]:
    """Warn of each signed invitation: its certificate stays valid after the withdrawal."""
    return [
        f"the certificate in the invitation of {view['name']} stays valid; if it has leaked, delete"
        " or replace that peer with the signing key, and run wgmap trust renew twice"
        for view in withdrawn
        if view["certificate"]
    ]


def _format_invitations(views: list[Row]) -> str:
    return format_table(map(_row, views), _columns(views))


def _columns(views: Iterable[Row]) -> Columns:
    return COLUMNS | {"person": "person"} if any(view["person"] for view in views) else COLUMNS


def _row(view: Row) -> Row:
    return {
        **view,
        "name": f"server {view['name']}" if view["for_server"] else view["name"],
        "joined": f"{view['joined']} of {view['uses'] or '-'}",
    }
