"""``wgmap login`` and ``wgmap logout``: sign in with the servers' OpenID Connect provider."""

import os

import click

from wgmap.cli.api_client import Client
from wgmap.cli.program import print_result
from wgmap.errors import ConfigError, ExitCode, WgmapError
from wgmap_cluster.admin.oidc.discovery import SETTINGS_PATH
from wgmap_cluster.cli import sign_in
from wgmap_cluster.cli.command import (
    SERVER_VARIABLE,
    TOKEN_VARIABLE,
    print_warnings,
    remote_targets,
)

ISSUER_VARIABLE = "WGMAP_ISSUER"
CLIENT_VARIABLE = "WGMAP_CLIENT_ID"


@click.command()
@click.option("--issuer", metavar="URL", help=f"The provider. Default: ${ISSUER_VARIABLE}.")
@click.option(
    "--client-id",
    metavar="ID",
    help=f"This cluster's client at the provider. Default: ${CLIENT_VARIABLE}.",
)
def login(issuer: str | None, client_id: str | None) -> ExitCode:
    """Sign in with SSO (OpenID Connect).

    Confirm the printed code in a browser, on any machine. Later commands for the same servers then
    need no token.
    """
    targets = remote_targets()
    if not targets:
        raise ConfigError(f"name the servers with --server or ${SERVER_VARIABLE}")
    client_id = client_id or os.environ.get(CLIENT_VARIABLE)
    issuer = issuer or os.environ.get(ISSUER_VARIABLE)
    if not issuer or not client_id:
        raise ConfigError(
            f"name the provider with --issuer or ${ISSUER_VARIABLE}, and the cluster's client there"
            f" with --client-id or ${CLIENT_VARIABLE}; your administrator knows both"
        )
    settings = Client(targets).get(SETTINGS_PATH)
    if settings is None:
        raise WgmapError("this server has no [admin.oidc]; use a token: wgmap token create")
    # A hostile server could name another cluster's client, and use the ID token there.
    if settings["client_id"] != client_id or settings["issuer"].rstrip("/") != issuer.rstrip("/"):
        raise WgmapError(
            f"this server asks for another client than {client_id!r} at {issuer}, perhaps that of"
            " another cluster; check these and the server's address with your administrator"
        )
    signed_in = sign_in.run_device_flow(settings, list(map(str, targets)), _tell)
    rights = Client(targets, token=lambda: signed_in.id_token).get("/v1/whoami")
    with sign_in.locked():
        sign_in.save(signed_in)
    if os.environ.get(TOKEN_VARIABLE):
        print_warnings([f"commands use ${TOKEN_VARIABLE} instead, until you unset it"])
    scope = "the whole cluster" if rights["tenant"] is None else f"tenant {rights['tenant']}"
    print_result(rights, f"{rights['name']} has the role {rights['role']} in {scope}", indent=2)
    return ExitCode.OK


@click.command()
def logout() -> ExitCode:
    """Sign out of SSO.

    This deletes the saved session, and tells the identity provider not to renew it.
    """
    with sign_in.locked():
        signed_in = sign_in.load()
        sign_in.path().unlink(missing_ok=True)
    if signed_in is not None:
        try:
            sign_in.revoke(signed_in)
        except WgmapError as error:
            print_warnings([f"a copy of the sign-in could still be renewed: {error}"])
    text = "signed out" if signed_in else "nobody was signed in"
    print_result({"changed": signed_in is not None}, text, indent=2)
    return ExitCode.OK


def _tell(text: str) -> None:
    click.echo(f"wgmap: {text}", err=True)
