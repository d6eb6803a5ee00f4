"""``wgmap peer``: enrol, change, list, show and revoke peers."""

import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import click

from wgmap.cli.output import bad
from wgmap.cli.program import PATH
from wgmap.errors import ConfigError, ExitCode
from wgmap_cluster.cli.client import Client, path_segment
from wgmap_cluster.cli.command import (
    Report,
    clear_list,
    given,
    instance_option,
    require_change,
    with_client,
)
from wgmap_cluster.cli.tables import format_fields, format_table

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.peers import AddedView, PeerDetailView, PeerView, SetView
    from wgmap_cluster.admin.api.revocations import RevokedView

Decorator: TypeAlias = Callable[[Callable[..., Any]], Callable[..., Any]]

PAGE_SIZE = 1000  # the API's maximum
LIST_COLUMNS = {
    "name": "name",
    "instance": "instance",
    "control address": "control_address",
    "state": "state",
    "seen": "last_seen_s",
    "prefixes": "prefixes",
    "tags": "tags",
}
DETAIL_FIELDS = {
    "name": "name",
    "state": "state",
    "last seen": "last_seen_s",
    "instance": "instance",
    "control key": "control_key",
    "control address": "control_address",
    "prefixes": "prefixes",
    "tags": "tags",
    "endpoints allowed": "allowed_endpoints",
    "LISP authentication": "lisp_auth",
    "limit": "limit",
    "revision": "revision",
    "revocation": "revocation",
}
MAPPING_COLUMNS = {
    "mapping": "prefix",
    "version": "version",
    "ttl": "ttl_s",
    "endpoints": "endpoints",
}


def _combine(*decorators: Decorator) -> Decorator:
    """Return one decorator that adds several options, in the given order."""

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return decorate


# A peer's settings. Each parameter is named after the API's field and is sent under that name, so a
# new setting needs only its option here. `invite`, `peer add` and `peer set` all take these:
shared_settings = _combine(
    click.option(
        "--prefix",
        "prefixes",
        multiple=True,
        metavar="PREFIX",
        help="Overlay prefix that the peer may register. Repeatable.",
    ),
    click.option(
        "--allowed-endpoint",
        "allowed_endpoints",
        multiple=True,
        metavar="PREFIX",
        help="Underlay prefix in which the peer may register endpoints. Repeatable.",
    ),
    click.option(
        "--limit",
        type=int,
        metavar="N",
        help="Maximum number of prefixes and mappings. 0 means the default, 64.",
    ),
    click.option(
        "--tag",
        "tags",
        multiple=True,
        metavar="TAG",
        help="Tag of the peer: WORD or KEY=VALUE. Repeatable, up to 32 times.",
    ),
)
# `peer add` and `peer set` also take the credentials, which an invitation cannot carry:
all_settings = _combine(
    shared_settings,
    click.option("--control-key", metavar="KEY", help="Public control key of the peer's agent."),
    click.option(
        "--lisp-key",
        metavar="SECRET",
        help="Shared secret of a plain LISP client. It is visible in the process list.",
    ),
    click.option(
        "--lisp-key-file",
        type=PATH,
        metavar="FILE",
        help="Read the shared secret from the first line of a file, or - for standard input.",
    ),
    click.option(
        "--lisp-auth",
        metavar="sha256|sha1",
        help="HMAC algorithm of a plain LISP client. New peers use sha256.",
    ),
)
name_argument = click.argument("name", help="Name of the peer.")
revision_option = click.option(
    "--if-match",
    "revision",
    type=int,
    metavar="N",
    help="Fail unless the peer still has this revision, as shown by `wgmap peer show`.",
)


@click.group()
def peer() -> None:
    """Enrol, change, list, show and revoke peers."""


@peer.command("add")
@name_argument
@all_settings
@click.option(
    "--control-address",
    metavar="ADDRESS",
    help="Address of a plain LISP client, instead of --control-key.",
)
@instance_option
@with_client
def add_peer(client: Client, **options: Any) -> Report:
    """Enrol a peer and print its configuration."""
    added: AddedView = client.change("POST", "/v1/peers", _request_body(client, options))
    return Report({**added["peer"], "config": added["config"]}, added["config"].rstrip("\n"))


@peer.command("set")
@click.argument("current_name", metavar="NAME", help="Name of the peer.")
@click.option("--name", metavar="NEW", help="Rename the peer.")
@all_settings
@click.option("--no-allowed-endpoints", is_flag=True, help="Clear the list of allowed endpoints.")
@click.option("--no-tags", is_flag=True, help="Remove all tags.")
@revision_option
@with_client
def set_peer(
    client: Client,
    current_name: str,
    no_allowed_endpoints: bool,
    no_tags: bool,
    revision: int | None,
    **options: Any,
) -> Report:
    """Change the settings of a peer.

    A repeatable option replaces the whole list. A new control key removes the peer's mappings until
    the peer registers again.
    """
    path = _peer_path(current_name)
    changes = _request_body(client, options)
    if no_allowed_endpoints:
        clear_list(changes, "allowed_endpoints", "--no-allowed-endpoints")
    if no_tags:
        clear_list(changes, "tags", "--no-tags")
    require_change(changes)
    result: SetView = client.change("PATCH", path, changes, revision)
    return Report({**result["peer"], "changed": result["changed"]}, _format_peer(result["peer"]))


@peer.command("list")
@click.option(
    "--tag",
    "tags",
    multiple=True,
    metavar="TAG",
    help="List only peers with this tag; KEY also matches KEY=VALUE. Repeatable: all must match.",
)
@with_client
def list_peers(client: Client, tags: tuple[str, ...]) -> Report:
    """List all peers, or those with certain tags."""
    peers: list[PeerView] = _fetch_tagged(client, tags) if tags else client.get("/v1/peers")
    return Report(peers, format_table(map(_with_state, peers), LIST_COLUMNS))


@peer.command("show")
@name_argument
@with_client
def show_peer(client: Client, name: str) -> Report:
    """Show a peer and its mappings."""
    view = fetch_peer(client, name)
    return Report(view, _format_peer(view))


@peer.command("revoke")
@name_argument
@revision_option
@with_client
def revoke_peer(client: Client, name: str, revision: int | None) -> Report:
    """Revoke a peer permanently.

    The exit code is 3 if a server has not confirmed the revocation in time.
    """
    client.progress.say(f"waiting until every server has revoked {name}")
    result: RevokedView = client.change("POST", f"{_peer_path(name)}/revoke", {}, revision)
    confirmed = ", ".join(result["confirmed"]) or "none"
    duration_s = result["duration_s"]
    text = f"{result['name']} is revoked; confirmed after {duration_s:.2f} s by: {confirmed}"
    if not result["unconfirmed"]:
        return Report(result, text)
    notice = f"not yet confirmed by: {', '.join(result['unconfirmed'])}"
    return Report(result, text, ExitCode.UNCONFIRMED, notice)


@peer.command("import")
@click.argument("file", type=PATH, help="File with one peer per line, or - for standard input.")
@with_client
def import_peers(client: Client, file: Path) -> Report:
    """Enrol many peers from a file of JSON lines."""
    from wgmap_cluster.cli.peer_import import import_file  # noqa: PLC0415  # slow to import

    enrolled, unchanged = import_file(client, file)
    text = f"{enrolled} peers enrolled, {unchanged} were there already"
    return Report({"enrolled": enrolled, "unchanged": unchanged}, text)


def fetch_peer(client: Client, name: str) -> "PeerDetailView":
    """Return a peer with its mappings. Raises NotFoundError if no peer has that name."""
    view: PeerDetailView = client.get(_peer_path(name))
    return view


def _fetch_tagged(client: Client, tags: tuple[str, ...]) -> "list[PeerView]":
    """Return all peers that have these tags. The API sends a filtered list page by page."""
    peers: list[PeerView] = []
    query: dict[str, Any] = {"tag": tags, "limit": PAGE_SIZE}
    while True:
        page = client.get("/v1/peers", query)
        peers += page
        if len(page) < PAGE_SIZE:
            return peers
        query["after"] = page[-1]["name"]


def _peer_path(name: str) -> str:
    return f"/v1/peers/{path_segment(name)}"


def _request_body(client: Client, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the given options as the API's fields, with the secret from ``--lisp-key-file``."""
    fields = given(options)
    if "lisp_key_file" in fields:
        if "lisp_key" in fields:
            raise ConfigError("give either --lisp-key or --lisp-key-file, not both")
        client.progress.stop()  # The progress line would overwrite a secret that is being typed.
        fields["lisp_key"] = _read_secret(fields.pop("lisp_key_file"))
        client.progress.start()
    return fields


def _read_secret(path: Path) -> str:
    try:
        with sys.stdin if path == Path("-") else path.open(encoding="utf-8") as file:
            secret = file.readline().strip()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: {error}") from error
    if not secret:
        raise ConfigError(f"{path}: the first line has no secret")
    return secret


def _with_state(view: "PeerView") -> dict[str, Any]:
    if view["revoked"]:
        state = "revoked"
    elif view["registered"]:
        state = "registered"
    else:
        state = "enrolled"
    return {**view, "state": state}


def _format_peer(view: "PeerDetailView") -> str:
    paragraphs = [format_fields(_with_state(view), DETAIL_FIELDS)]
    if view["cloned"]:
        paragraphs.append(bad(view["cloned"]))
    if view["mappings"]:
        paragraphs.append(format_table(view["mappings"], MAPPING_COLUMNS))
    return "\n\n".join(paragraphs)
