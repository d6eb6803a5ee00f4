"""``wgmap token``: create, list, revoke and resume the bearer tokens for the API over TCP."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import click

from wgmap.cli.api_client import Client, path_segment, with_query
from wgmap_cluster.cli.command import (
    Report,
    confirm,
    confirmed_report,
    given,
    parse_duration,
    tenant_filter,
    with_client,
    yes_option,
)
from wgmap_cluster.cli.paging import fetch_rows, page_options, print_listing, search_option
from wgmap_cluster.cli.tables import Columns, Row, format_table

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.tokens import CreatedTokenView, ResumedView, TokenView

COLUMNS = {"name": "name", "role": "role", "tenant": "tenant", "expires": "expires"}


@click.group()
def token() -> None:
    """Create, list, revoke and resume API tokens."""


@token.command("create")
@click.argument("name", help="Owner of the token, as shown in the audit trail.")
@click.option(
    "--role",
    type=click.Choice(["read", "operate", "admin", "gateway"]),
    required=True,
    help="Permissions of the token. Up to admin, each role includes those before it.",
)
@click.option(
    "--gateway", metavar="GATEWAY", help="With --role gateway: the shared gateway of the machine."
)
@click.option(
    "--seat", type=int, metavar="N", help="With --role gateway: 1 or 2. A seat has one token."
)
@click.option(
    "--tenant",
    metavar="TENANT",
    help="Limit the token to this tenant's peers, invitations, events and audit trail.",
)
@click.option(
    "--valid",
    "valid_s",
    type=parse_duration,
    metavar="TIME",
    help="How long the token is valid, such as 12h or 90d. Default: until it is revoked.",
)
@with_client
def create_token(client: Client, **options: Any) -> Report:
    """Create a token and print it.

    Only its hash is stored, so the token cannot be shown again.
    """
    created: CreatedTokenView = client.change("POST", "/v1/tokens", given(options))
    unconfirmed = ", ".join(created["unconfirmed"])
    return Report(created, created["token"], notice=unconfirmed and f"not yet on: {unconfirmed}")


@token.command("list")
@tenant_filter
@search_option("a token's name, tenant or role")
@page_options
@with_client
def list_tokens(client: Client, **options: Any) -> None:
    """List the tokens."""
    listing = fetch_rows(client, "/v1/tokens", options)
    print_listing(client, listing, _columns(listing.rows), _row)


@token.command("revoke")
@click.argument("name", help="Name of the token.")
@click.option(
    "--keep-invitations", is_flag=True, help="Do not withdraw the invitations that it has made."
)
@with_client
def revoke_token(client: Client, name: str, keep_invitations: bool) -> Report:
    """Revoke a token, and withdraw its open invitations.

    The exit code is 3 if a server has not confirmed the revocation in time.
    """
    path = with_query(f"/v1/tokens/{path_segment(name)}", {"keep_invitations": keep_invitations})
    return confirmed_report(client.change("DELETE", path, {}), "revoked")


@token.command("resume")
@click.option(
    "--only", "names", multiple=True, metavar="NAME", help="Resume only this one. May be repeated."
)
@yes_option
@with_client
def resume_tokens(client: Client, names: tuple[str, ...], yes: bool) -> Report:
    """List the tokens that a restore has suspended, and resume them.

    First revoke those that you had revoked after the backup was taken.
    """
    views: list[TokenView] = client.get("/v1/tokens", {"suspended": "true"})
    if listed := [view for view in views if not names or view["name"] in names]:
        client.progress.stop()
        click.echo(format_table(map(_row, listed), _columns(listed)), err=True)
        confirm(client, "Resume these tokens?", yes=yes)
    # Only a restore suspends a token, so "all" can mean none that was not listed.
    body = {"names": list(names) or None}
    result: ResumedView = client.change("POST", "/v1/resume-tokens", body)
    return Report(result, f"tokens resumed: {len(result['resumed'])}")


def _columns(views: Iterable["TokenView"]) -> Columns:
    has_suspended = any(view.get("suspended") for view in views)
    return COLUMNS | ({"state": "state"} if has_suspended else {})


def _row(view: "TokenView") -> Row:
    return {
        **view,
        "role": f"gateway {view['gateway']}, seat {view['seat']}"
        if view["gateway"]
        else view["role"],
        "state": "suspended" if view.get("suspended") else "active",
        "tenant": view["tenant"] or "all",
        "expires": "expired" if view["expired"] else view["expires"] or "never",
    }
