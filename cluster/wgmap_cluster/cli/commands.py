"""What each command asks, prints and ends with.

Arguments are called as the API calls them, so most commands are one request that takes them all.
"""

import argparse
import importlib
import json
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias
from urllib.parse import quote

from wgmap.addresses import parse_network
from wgmap.errors import ConfigError, ExitCode, UnavailableError, WgmapError
from wgmap_cluster.admin.http import tokens
from wgmap_cluster.cli import texts
from wgmap_cluster.cli.client import Client

if TYPE_CHECKING:
    from wgmap_cluster.admin.invitations import InvitedView
    from wgmap_cluster.admin.views import (
        AddedView,
        MappingView,
        PeerDetailView,
        ResolveView,
        RevokedView,
        ServerSetView,
        SetView,
    )

ROLES = [role.name.lower() for role in tokens.Role]
PAGE = 1000  # mappings at most, unless all are asked for
POLL_INTERVAL_S = 1.0  # between checks of a new server's progress
NO_VALUES = ("socket", "json", "command")  # arguments that are not the API's


class Report(NamedTuple):
    """What a command has to say: to programs, to people, and as exit code."""

    value: object
    text: str
    exit_code: ExitCode = ExitCode.OK
    warning: str = ""
    silent: bool = False  # it has printed everything already


Command: TypeAlias = Callable[[Client, argparse.Namespace], Report]


def asks(request: str, text: Callable[[Any], str]) -> Command:
    """Make the command that sends a request with its arguments, and writes the answer."""

    def run(client: Client, options: argparse.Namespace) -> Report:
        answer = send(client, request, options)
        return Report(answer, text(answer))

    return run


def later(module: str, name: str) -> Command:
    """Import a command's module only when it is used: a command line must start fast."""

    def run(client: Client, options: argparse.Namespace) -> Report:
        command: Command = getattr(importlib.import_module(f"wgmap_cluster.cli.{module}"), name)
        return command(client, options)

    return run


def send(client: Client, request: str, options: argparse.Namespace) -> Any:
    """Send ``METHOD PATH`` with the arguments of a command, and return the answer.

    Some are in the path, ``revision`` is sent as If-Match, all others are query or body.
    """
    values = {
        name: value
        for name, value in vars(options).items()
        if name not in NO_VALUES and value is not None
    }
    revision = values.pop("revision", "")
    method, path = request.split()
    for name in re.findall(r"{(\w+)}", path):
        value = quote(str(values.pop(name)), safe="")
        if not value:
            raise ConfigError(f"{name}: it is empty")
        path = path.replace(f"{{{name}}}", value)
    if method == "GET":
        return client.get(path, values)
    if method == "PATCH" and not values:
        raise ConfigError("nothing to change")
    return client.change(method, path, values, revision)


# Peers.


def peer_add(client: Client, options: argparse.Namespace) -> Report:
    """Enrol a peer."""
    added: AddedView = send(client, "POST /v1/peers", options)
    return Report({**added["peer"], "config": added["config"]}, added["config"].rstrip("\n"))


def peer_set(client: Client, options: argparse.Namespace) -> Report:
    """Change a peer."""
    view: SetView = send(client, "PATCH /v1/peers/{peer}", options)
    return Report({**view["peer"], "changed": view["changed"]}, texts.peer(view["peer"]))


def peer_revoke(client: Client, options: argparse.Namespace) -> Report:
    """Revoke a peer; UNCONFIRMED where a server has not applied it in time."""
    client.progress.say(f"waiting until every server answers without {options.name}")
    revoked: RevokedView = send(client, "POST /v1/peers/{name}/revoke", options)
    confirmed = ", ".join(revoked["confirmed"]) or "none"
    name, seconds = revoked["name"], revoked["duration_s"]
    text = f"{name} is revoked; confirmed after {seconds:.2f} s by: {confirmed}"
    if not revoked["unconfirmed"]:
        return Report(revoked, text)
    missing = f"not yet confirmed by: {', '.join(revoked['unconfirmed'])}"
    return Report(revoked, text, ExitCode.UNCONFIRMED, missing)


def invite(client: Client, options: argparse.Namespace) -> Report:
    """Make an invitation: it alone goes to the standard output, into a pipe for instance."""
    made: InvitedView = send(client, "POST /v1/invitations", options)
    hosts = "one host" if options.uses == 1 else f"{options.uses} hosts"
    within = f"within {texts.duration(options.valid_s)}"
    note = f"invitation {made['id']}: {hosts}, {within}; on the host: sudo wgmap-agent join"
    return Report(made, made["invitation"], warning=note)


# Mappings.


def find(client: Client, options: argparse.Namespace) -> None:
    """Put the first prefix of a peer in the place of its name; raises WgmapError."""
    if re.fullmatch(r"[^/:]*[A-Za-z][^/:]*", options.eid):
        name = options.eid.removesuffix(".wgmap")
        view: PeerDetailView = client.get(f"/v1/peers/{quote(name, safe='')}")
        options.eid, options.instance = view["prefixes"][0], view["instance"]


def resolve(client: Client, options: argparse.Namespace) -> Report:
    """Show the mapping of an EID; FAILED where there is none."""
    find(client, options)
    view: ResolveView = send(client, "GET /v1/resolve", options)
    value = {name: found for name, found in view.items() if name not in ("prefix", "peer")}
    warning = "" if view["authoritative"] else "no quorum confirms this: it may be out of date"
    if view["found"]:
        return Report(value, texts.mapping(view), warning=warning)
    missing = f"no mapping for {view['eid']} in instance {view['instance']}"
    return Report(value, missing, ExitCode.FAILED, warning)


def mapping_list(client: Client, options: argparse.Namespace) -> Report:
    """List mappings, at most ``limit`` (0: all)."""
    most = options.limit
    options.limit = most if most <= PAGE else 0  # pages would be a walk over all mappings each
    rows: list[MappingView] = send(client, "GET /v1/mappings", options)[: most or None]
    return Report(rows, texts.mappings(rows))


def mapping_show(client: Client, options: argparse.Namespace) -> Report:
    """Show the mapping of exactly a prefix (of an address: its /32 or /128)."""
    try:
        prefix = parse_network(options.prefix)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    address = quote(str(prefix.network_address), safe="")
    view = client.get(f"/v1/mappings/{options.instance}/{address}/{prefix.prefixlen}")
    return Report(view, texts.mapping(view))


# Servers.


def server_add(client: Client, options: argparse.Namespace) -> Report:
    """Add a server that runs with an empty state."""
    client.progress.watch(lambda: joining(client.path, options.name))
    return asks("POST /v1/servers", texts.servers)(client, options)


def joining(path: Path, name: str) -> str:
    """Say how far a server is that is being added; asked next to the request that adds it."""
    try:
        view: ServerSetView = Client(path).get("/v1/servers", timeout_s=POLL_INTERVAL_S)
    except WgmapError:
        return f"waiting for {name}"
    one = next((one for one in view["servers"] if one["name"] == name), None)
    if one is None or not one["connected"]:
        return f"waiting for {name}: no connection with it yet"
    return f"waiting for {name}: it is catching up" if not one["member"] else f"{name} votes"


def server_remove(client: Client, options: argparse.Namespace) -> Report:
    """Remove a server."""
    client.progress.say(f"waiting until {options.name} does not vote any more")
    return asks("DELETE /v1/servers/{name}", texts.servers)(client, options)


def transfer_leader(client: Client, options: argparse.Namespace) -> Report:
    """Have another server lead."""
    client.progress.say(f"waiting for {options.target or 'another server'} to lead")
    return asks("POST /v1/leader", lambda view: f"{view['leader']} leads")(client, options)


# Others.


def events(client: Client, options: argparse.Namespace) -> Report:
    """Show the last events, or follow those that come; raises UnavailableError when cut off."""
    client.progress.say("waiting for events")
    for event in lines(client.receive("/v1/events", {"follow": int(options.follow)})):
        if event["event"] == "dropped":
            raise UnavailableError(f"this client was too slow: {event['detail']}")
        client.progress.over()  # from here on there is something to see
        line = json.dumps(event) if options.json else texts.event(event)
        sys.stdout.write(line + "\n")
        sys.stdout.flush()
    if options.follow:
        raise UnavailableError("the server ended the stream")
    return Report(None, "", silent=True)


def lines(pieces: Iterator[bytes]) -> Iterator[Any]:
    """Read JSON lines as they come; blank ones only show that the server is there."""
    rest = b""
    for piece in pieces:
        *whole, rest = (rest + piece).split(b"\n")
        yield from (json.loads(line) for line in whole if line)


def token_create(_client: Client, options: argparse.Namespace) -> Report:
    """Make a token and put its hash into a file; raises ConfigError, ConflictError."""
    token, holder = tokens.make(options.name, tokens.Role[options.role.upper()])
    if options.file is not None:
        tokens.add(options.file, holder)
        detail = f"it is in {options.file}; every server needs the same line"
    else:
        detail = f"its line for the file of admin.tokens, on every server:\n{holder.line()}"
    value = {
        "name": holder.name,
        "role": options.role,
        "token": token,
        "line": holder.line(),
        "file": None if options.file is None else str(options.file),
    }
    return Report(value, token, warning=detail)
