"""Entry point of ``wgmap``: its commands, their arguments, and what those mean.

What is wrong ends with exit code 2. Values are checked where they are used, by the server.
"""

import argparse
import json
import os
import sys
from pathlib import Path
from typing import Any, TypeAlias

from wgmap import __version__
from wgmap.cli import manual
from wgmap.cli.completion import SHELLS, script
from wgmap.cli.exit import EPILOG, finish
from wgmap.cli.progress import Progress
from wgmap_cluster.cli import commands, texts
from wgmap_cluster.cli.client import Client
from wgmap_cluster.cli.commands import Command, Report, asks, later

SOCKET_VARIABLE = "WGMAP_SOCKET"
DEFAULT_SOCKET = Path("/run/wgmap/admin.sock")
CONFIG = Path("/etc/wgmap/server.toml")
UNITS_S = {"s": 1, "min": 60, "h": 3600, "d": 86400}
Argument: TypeAlias = tuple[str, dict[str, Any]]


def main(argv: list[str] | None = None) -> int:
    """Run one command and return its exit code; wrong arguments exit with 2 and a usage line."""
    socket = Path(os.environ.get(SOCKET_VARIABLE) or DEFAULT_SOCKET)
    options = parser().parse_args(argv, argparse.Namespace(socket=socket, json=False))

    def work() -> int:
        with Progress("wgmap") as progress:
            report: Report = options.command(Client(options.socket, progress), options)
        if report.warning:
            print(f"wgmap: {report.warning}", file=sys.stderr)
        if not report.silent:
            print(json.dumps(report.value, indent=2) if options.json else report.text, flush=True)
        return report.exit_code

    return finish("wgmap", work)


def option(name: str, value: str, text: str, **settings: Any) -> Argument:
    """Describe an argument with a value, and what else ``add_argument`` takes."""
    return name, {"metavar": value, "type": READERS.get(value), "help": text, **settings}


def flag(name: str, text: str) -> Argument:
    """Describe an option without a value."""
    return name, {"action": "store_true", "help": text}


def none(name: str, field: str, text: str) -> Argument:
    """Describe an option that empties a list."""
    return name, {"action": "store_const", "const": [], "dest": field, "help": text}


def switch(text: str) -> bool:
    """Read ``on`` or ``off``; raises ValueError."""
    return bool(("off", "on").index(text))


def seconds(text: str) -> int:
    """Read a time: ``90s``, ``15min``, ``12h`` or ``2d``; raises ValueError."""
    unit = text.lstrip("0123456789")
    if unit not in UNITS_S:
        raise ValueError(text)
    return int(text.removesuffix(unit)) * UNITS_S[unit]


READERS: dict[str, Any] = {
    "N": int,
    "FILE": Path,
    "DIR": Path,
    "on|off": switch,
    "TIME": seconds,
}


def secret_in(path: str) -> str:
    """Read the secret that a file (-: the standard input) begins with; it is shown nowhere."""
    try:
        with sys.stdin if path == "-" else Path(path).open(encoding="utf-8") as file:
            secret = file.readline().strip()
    except (OSError, UnicodeDecodeError) as error:
        raise argparse.ArgumentTypeError(f"{path}: {error}") from error
    if not secret:
        raise argparse.ArgumentTypeError(f"{path}: no secret in it")
    return secret


class Level:
    """A parser with subcommands, of which one must be given."""

    def __init__(self, parser: argparse.ArgumentParser, common: argparse.ArgumentParser) -> None:
        """Add to a parser; ``common`` has the options of every command."""
        self._common = common
        self._commands = parser.add_subparsers(required=True, metavar="COMMAND")

    def add(self, name: str, text: str, command: Command, *arguments: Argument) -> None:
        """Add a command."""
        parser = self._parser(name, text)
        parser.set_defaults(command=command)
        for argument, settings in arguments:
            parser.add_argument(argument, **settings)

    def level(self, name: str, text: str) -> "Level":
        """Add a subcommand that has subcommands."""
        return Level(self._parser(name, text), self._common)

    def _parser(self, name: str, text: str) -> argparse.ArgumentParser:
        return self._commands.add_parser(
            name, help=text, description=text, parents=[self._common], allow_abbrev=False
        )


NAME = option("name", "NAME", "name of the peer or server")
EID = option("eid", "EID", "an address or prefix inside an overlay, or a peer's name")
INSTANCE = option("--instance", "N", "number of the virtual network (default: 0)", default=0)
OF_PEER = (
    option(
        *("--prefix", "PREFIX", "EID prefix that the peer may register (repeatable)"),
        dest="prefixes",
        action="append",
    ),
    option(
        *("--allowed-endpoint", "PREFIX", "underlay prefix for the peer's endpoints (repeatable)"),
        dest="allowed_endpoints",
        action="append",
    ),
    option("--limit", "N", "maximum number of prefixes and mappings (0: the default, 64)"),
    option("--lisp-key", "SECRET", "secret of a plain LISP client; visible in the process list"),
    option(
        *("--lisp-key-file", "FILE", "read that secret from a file (-: standard input)"),
        dest="lisp_key",
        type=secret_in,
    ),
    option("--lisp-auth", "sha256|sha1", "HMAC of a plain LISP client (new peers: sha256)"),
)
REVISION = option("--if-match", "N", "only if `peer show` still has this revision", dest="revision")


def parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    # Options of every level; SUPPRESS keeps a later level from undoing an earlier one.
    common = argparse.ArgumentParser(add_help=False, argument_default=argparse.SUPPRESS)
    where = f"admin socket of a server (default: ${SOCKET_VARIABLE} or {DEFAULT_SOCKET})"
    common.add_argument("--socket", type=Path, metavar="PATH", help=where)
    common.add_argument("--json", action="store_true", help="print JSON")
    text = "Operate a wgmap cluster through the admin socket of any of its servers."
    root = argparse.ArgumentParser(
        "wgmap", description=text, epilog=EPILOG, parents=[common], allow_abbrev=False
    )
    root.add_argument("--version", action="version", version=f"wgmap {__version__}")
    top = Level(root, common)
    _add_peer_commands(top.level("peer", "enrol, list, show and revoke peers"))
    _add_invitation_commands(top)
    _add_instance_commands(top.level("instance", "virtual networks with their own address space"))
    _add_server_commands(top.level("server", "change the set of servers"))
    _add_queries(top)
    _add_archive_commands(top)
    _add_tools(top)
    return root


def completion(_client: Client, options: argparse.Namespace) -> Report:
    """Print a shell's completion."""
    text = script(parser(), options.shell)
    return Report({"shell": options.shell, "script": text}, text)


def manual_page(_client: Client, _options: argparse.Namespace) -> Report:
    """Print the manual page."""
    text = manual.page(parser())
    return Report({"manual": text}, text)


def _add_peer_commands(peer: Level) -> None:
    peer.add(
        *("add", "enrol a peer, print its configuration", commands.peer_add, NAME),
        option("--control-key", "KEY", "public control key of the peer's agent"),
        option("--control-address", "ADDRESS", "address of a plain LISP client, instead of a key"),
        *(INSTANCE, *OF_PEER),
    )
    peer.add(
        *("set", "change a peer; --prefix replaces all its prefixes", commands.peer_set),
        option("peer", "NAME", "name of the peer"),
        option("--name", "NEW", "rename the peer"),
        none("--no-allowed-endpoints", "allowed_endpoints", "clear the list of allowed endpoints"),
        option(
            "--control-key",
            "KEY",
            "replace the key; removes the peer's mappings until it registers again",
        ),
        *(*OF_PEER, REVISION),
    )
    peer.add("list", "list all peers", asks("GET /v1/peers", texts.peers))
    show = asks("GET /v1/peers/{name}", texts.peer)
    peer.add("show", "show one peer with its mappings", show, NAME)
    peer.add("revoke", "revoke a peer permanently", commands.peer_revoke, NAME, REVISION)
    file = option("file", "FILE", "one peer per line (-: standard input)")
    bulk = later("bulk", "peer_import")
    peer.add("import", "enrol many peers from a file of JSON lines", bulk, file)


def _add_invitation_commands(top: Level) -> None:
    name = "{host}: its own name (default); {n}: the number in its addresses"
    prefix = "what the host gets (repeatable; default: the next free addresses)"
    top.add(
        *("invite", "print an invitation by which a host joins", commands.invite),
        option("name", "NAME", name, nargs="?"),
        option("--prefix", "PREFIX", prefix, dest="prefixes", action="append"),
        option("--uses", "N", "number of hosts that may join (default: 1)", default=1),
        option("--valid", "TIME", "as 90s, 12h, 2d (default: 1h)", dest="valid_s", default=3600),
        flag("--replace", "the host takes over the name and addresses of this peer"),
        INSTANCE,
    )
    invitation = top.level("invitation", "list and withdraw invitations")
    listed = asks("GET /v1/invitations", texts.invitations)
    invitation.add("list", "list invitations, and who joined", listed)
    ended = asks("DELETE /v1/invitations/{invitation}", lambda view: texts.invitations([view]))
    which = option("invitation", "ID", "see `wgmap invitation list`")
    invitation.add("withdraw", "let no more hosts join by an invitation", ended, which)


def _add_instance_commands(instance: Level) -> None:
    instance.add("list", "list the instances", asks("GET /v1/instances", texts.instances))
    change = asks("PATCH /v1/instances/{instance}", lambda view: texts.instances([view]))
    early = "whether first packets travel sealed before the tunnel is up"
    tag = "only if the instance still has this etag (see: wgmap instance list --json)"
    instance.add(
        *("set", "change the settings of an instance", change),
        option("instance", "N", "number of the instance"),
        option(
            "--overlay",
            "PREFIX",
            "prefixes that agents route into tunnels",
            nargs="+",
            action="extend",
        ),
        none("--no-overlay", "overlay", "use the cluster's overlay again"),
        option("--max-mappings", "N", "maximum number of mappings (0: the default)"),
        option("--pool", "PREFIX", "address pool for hosts that join", nargs="+"),
        none("--no-pool", "pool", "use the whole overlay as the pool"),
        option("--early-packets", "on|off", early),
        option("--if-match", "TAG", tag, dest="revision"),
    )


def _add_server_commands(server: Level) -> None:
    server.add("list", "list the servers", asks("GET /v1/servers", texts.servers))
    target = option("target", "NAME", "new leader (default: any up-to-date server)", nargs="?")
    server.add(
        "transfer-leader", "transfer leadership to another server", commands.transfer_leader, target
    )
    text = "remove a server from the cluster; run this on another server"
    server.add("remove", text, commands.server_remove, NAME)
    endpoint = "underlay address of the server, and port of its control interface"
    server.add(
        *("add", "add a running, empty server to the cluster", commands.server_add, NAME),
        option("--mesh-key", "KEY", "public key of its mesh interface", required=True),
        option("--control-key", "KEY", "public key of its control interface", required=True),
        option("--endpoint", "ADDRESS[:PORT]", endpoint, required=True),
        option("--mesh-address", "ADDRESS", "its address in the mesh", required=True),
        option("--control-address", "ADDRESS", "its address in the control tunnels", required=True),
    )


def _add_queries(top: Level) -> None:
    status = asks("GET /v1/status", texts.status)
    top.add("status", "show the cluster as this server sees it", status)
    top.add("resolve", "show the mapping of an EID", commands.resolve, EID, INSTANCE)
    mapping = top.level("mapping", "list and show registered mappings")
    mapping.add(
        *("list", "list mappings", commands.mapping_list),
        option("--search", "TEXT", "a part of a peer's name, an address or prefix, a key"),
        option("--instance", "N", "only this instance (default: all)"),
        option("--limit", "N", "maximum number of rows (default: all)", default=0),
    )
    prefix = option("prefix", "PREFIX", "an address or prefix inside an overlay")
    mapping.add("show", "show one mapping", commands.mapping_show, prefix, INSTANCE)
    limit = option("--limit", "N", "maximum number of rows (default: 100)")
    since = option("--since", "N", "only rows after number N")
    top.add("audit", "show what operators did", asks("GET /v1/audit", texts.audit), limit, since)
    follow = flag("--follow", "keep printing new events")
    top.add("events", "show what happens in the cluster", commands.events, follow)
    text = "for packets of this peer; with an agent's socket (a path) on this host, ask it"
    source = option("--from", "NAME|SOCKET", text, dest="source")
    trace = later("tracing", "trace")
    top.add(
        "trace",
        "show why traffic to an address does or does not flow",
        trace,
        EID,
        source,
        INSTANCE,
    )


def _add_archive_commands(top: Level) -> None:
    seal = "add this server's private keys, encrypted to this public key (wg genkey | wg pubkey)"
    top.add(
        *("backup", "write a backup of the cluster", later("archives", "backup")),
        option("file", "FILE", "the backup file to write"),
        option("--encrypt-to", "KEY", seal),
    )
    unseal = "private key: only take the servers' keys out of the backup"
    top.add(
        *("restore", "restore a backup into an empty cluster", later("archives", "restore")),
        option("file", "FILE", "a file written by `wgmap backup`"),
        option("--revoke", "FILE", "names of peers that were revoked after the backup"),
        option("--decrypt-with", "FILE", unseal),
        option("--keys-dir", "DIR", "directory for the decrypted keys"),
    )


def _add_tools(top: Level) -> None:
    config = option("--config", "FILE", f"server configuration (default: {CONFIG})", default=CONFIG)
    text = "check this host, its server and the cluster, and suggest fixes"
    top.add("doctor", text, later("doctor", "doctor"), config)
    top.add(
        *("test-alert", "send a critical test alert through Prometheus", later("alerting", "send")),
        option("--alertmanager", "URL", "also check that it arrives at this Alertmanager"),
        option("--timeout", "TIME", "for each step (default: 90s)", dest="timeout_s", default=90),
    )
    file = "add it to this file, admin.tokens of the servers (default: show the line)"
    top.level("token", "bearer tokens for the API over TCP").add(
        *("create", "create a token; it is shown this once", commands.token_create),
        option("name", "NAME", "owner of the token, as shown in the audit trail"),
        option("--role", "ROLE", "read, operate or admin", choices=commands.ROLES, required=True),
        option("--file", "FILE", file),
    )
    top.add(
        *("ui", "show the cluster in a browser on this host", later("ui", "ui")),
        option("--port", "N", "local TCP port (default: a free one)", default=0),
        flag("--read-only", "give the browser the role read instead of operate"),
    )
    shell = option("shell", "SHELL", " or ".join(SHELLS), choices=SHELLS)
    top.add("completion", "print a shell's completion", completion, shell)
    top.add("manual", manual.HELP, manual_page)
