"""``wgmap token``: bearer tokens for the API over TCP. No server is contacted."""

from pathlib import Path

import click

from wgmap.cli.program import PATH
from wgmap_cluster.admin.http import tokens
from wgmap_cluster.cli.client import Client
from wgmap_cluster.cli.command import Report, with_client


@click.group()
def token() -> None:
    """Create bearer tokens for the API over TCP."""


@token.command("create")
@click.argument("name", help="Owner of the token, as shown in the audit trail.")
@click.option(
    "--role",
    type=click.Choice(list(tokens.ROLES)),
    required=True,
    help="Permissions of the token. Each role includes those before it.",
)
@click.option(
    "--file",
    type=PATH,
    metavar="FILE",
    help="Add the token's hash to this file, the server's admin.tokens. Default: print the line.",
)
@with_client
def create_token(_client: Client, name: str, role: str, file: Path | None) -> Report:
    """Create a token and print it.

    Only its hash is stored, so the token cannot be shown again.
    """
    secret, holder = tokens.make(name, tokens.ROLES[role])
    if file is None:
        notice = f"add this line to the admin.tokens file on every server:\n{holder.line()}"
    else:
        tokens.add(file, holder)
        notice = f"added to {file}; every server needs the same line"
    value = {
        "name": holder.name,
        "role": role,
        "token": secret,
        "line": holder.line(),
        "file": None if file is None else str(file),
    }
    return Report(value, secret, notice=notice)
