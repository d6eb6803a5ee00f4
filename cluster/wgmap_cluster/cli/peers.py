"""``wgmap peer``: enrol, change, list and show peers, and end their access."""

from collections.abc import Iterator, Mapping
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from wgmap.addresses import literal_address
from wgmap.cli.api_client import Client
from wgmap.cli.output import bad
from wgmap.cli.program import PATH
from wgmap.errors import ConfigError, NotFoundError
from wgmap.inputs import read_first_line
from wgmap_cluster.cli.command import (
    Report,
    clear_list,
    clear_value,
    combine,
    confirm,
    confirmed_report,
    description_option,
    given,
    parse_duration,
    require_change,
    tenant_filter,
    tenant_option,
    with_client,
    yes_option,
)
from wgmap_cluster.cli.inspection import facts_of, inspect_peer
from wgmap_cluster.cli.paging import MAX_PAGE_ROWS, print_pages, row_limit, row_limit_option
from wgmap_cluster.cli.tables import Columns, format_fields, format_table
from wgmap_cluster.cli.tags import confirm_tags, tag_change_options
from wgmap_cluster.cli.times import until_option
from wgmap_cluster.cli.trust.environment import registrar_for
from wgmap_cluster.cli.trust.registrar import peer_path

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.inspection import InspectionView
    from wgmap_cluster.admin.api.peers import AddedView, PeerDetailView, PeerView, SetView

MAX_SECRET_LINE_BYTES = 1024  # The server checks the length of the secret itself.
LIST_COLUMNS = {
    "name": "name",
    "tenant": "tenant",
    "state": "state",
    "online": "online",
    "seen": "last_seen",
    "connection": "connection",
    "version": "version",
    "kind": "kind",
    "prefixes": "prefixes",
    "tags": "tags",
    "until": "until",
    "description": "description",
}
DETAIL_FIELDS = {
    "name": "name",
    "state": "state",
    "kind": "kind",
    "online": "online",
    "last seen": "last_seen",
    "connection": "connection",
    "version": "version",
    "tenant": "tenant",
    "control key": "control_key",
    "control address": "control_address",
    "device key": "device_key",
    "group": "group",
    "exit": "exit",
    "prefixes": "prefixes",
    "offered routes": "offered_routes",
    "applied": "applied",
    "tags": "tags",
    "description": "description",
    "owner": "owner",
    "unlocked until": "unlocked_until",
    "unlocked from": "unlocked_from",
    "until": "until",
    "ephemeral": "ephemeral",
    "endpoints allowed": "allowed_endpoints",
    "LISP authentication": "lisp_auth",
    "limit": "limit",
    "revision": "revision",
    "revocation": "revocation",
}
_COMMON_FIELDS = {
    *("name", "kind", "state", "tenant", "exit", "prefixes", "tags"),
    *("description", "revision", "revocation"),
}
FIELDS_OF_KIND = {
    "host": set(DETAIL_FIELDS.values()) - {"device_key"},
    "group": _COMMON_FIELDS,
    "device": _COMMON_FIELDS
    | {
        "device_key",
        "group",
        "online",
        "last_seen",
        "owner",
        "unlocked_until",
        "unlocked_from",
        "until",
    },
}
# The fields of a peer that show the effect of a change, if they are named unlike the request's.
FIELDS_OF_CHANGE = {
    "routes": ("prefixes",),
    "add_tags": ("tags",),
    "remove_tags": ("tags",),
    "move_to": ("tenant", "prefixes"),
    "lisp_key": ("lisp_auth",),
}
MAPPING_COLUMNS = {
    "mapping": "prefix",
    "version": "version",
    "ttl": "ttl_s",
    "endpoints": "endpoints",
}


# A peer's settings. Each parameter is named after the API's field and is sent under that name, so a
# new setting needs only its option here. `invite`, `peer add` and `peer set` all take these:
shared_settings = combine(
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
    description_option,
    until_option,
    click.option(
        "--ephemeral/--no-ephemeral",
        default=None,
        help="Delete the peer when its host has been gone for a day.",
    ),
    click.option("--group", metavar="GROUP", help="Group whose prefixes the host may hold."),
    click.option(
        "--exit/--no-exit",
        default=None,
        help="Make the host an exit node. For a device: let it reach the Internet.",
    ),
)
# `peer add` and `peer set` also take the credentials, which an invitation cannot carry:
all_settings = combine(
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
owner_option = click.option(
    "--owner",
    metavar="ACCOUNT",
    help="Lock the device until this person signs in with a second factor, and unlocks it.",
)
revision_option = click.option(
    "--if-match",
    "revision",
    type=int,
    metavar="N",
    help="Fail unless the peer still has this revision, as shown by `wgmap peer show`.",
)


@click.group()
def peer() -> None:
    """Manage peers: hosts, their routes, tags and access."""


@peer.command("add")
@name_argument
@all_settings
@click.option(
    "--control-address",
    metavar="ADDRESS",
    help="Address of a plain LISP client, instead of --control-key.",
)
@tenant_option
@with_client
def add_peer(client: Client, **options: Any) -> Report:
    """Enrol a peer and print its identity file."""
    from wgmap_cluster.cli.peer_files import agent_file  # noqa: PLC0415  # slow to import

    registrar_for(client, options["tenant"]).check_enrolment_by_key()
    added: AddedView = client.change("POST", "/v1/peers", _request_body(client, options))
    config = agent_file(added["config"])
    return Report({**added["peer"], "config": config}, config.rstrip("\n"))


@peer.command("set")
@click.argument("current_name", metavar="NAME", help="Name of the peer.")
@click.option("--name", metavar="NEW", help="Rename the peer.")
@all_settings
@click.option(
    "--route",
    "routes",
    multiple=True,
    metavar="PREFIX",
    help="LAN behind the peer (site-to-site), which its host must offer. Repeatable.",
)
@click.option("--no-routes", is_flag=True, help="Remove all networks behind the peer.")
@click.option("--no-allowed-endpoints", is_flag=True, help="Clear the list of allowed endpoints.")
@tag_change_options
@click.option("--no-group", is_flag=True, help="Take the host out of its group.")
@click.option("--no-until", is_flag=True, help="Remove the end date.")
@owner_option
@click.option("--no-owner", is_flag=True, help="Let the device work without an unlock.")
@click.option("--move-to", metavar="TENANT", help="Move the peer to another tenant.")
@tenant_option
@revision_option
@with_client
def set_peer(
    client: Client,
    current_name: str,
    no_allowed_endpoints: bool,
    no_tags: bool,
    tenant: str | None,
    revision: int | None,
    **options: Any,
) -> Report:
    """Change the settings of a peer.

    A repeatable option replaces the whole list. A new control key removes the peer's mappings until
    the peer registers again. A change of tags first lists the connected peers that the ACL
    would then cut off.
    """
    registrar = registrar_for(client, tenant)
    no_routes = options.pop("no_routes")
    cleared = [name for name in ("group", "until", "owner") if options.pop(f"no_{name}")]
    yes = options.pop("yes")
    changes = _request_body(client, options)
    for name in cleared:
        clear_value(changes, name, f"--no-{name}")
    if no_routes:
        clear_list(changes, "routes", "--no-routes")
    if no_allowed_endpoints:
        clear_list(changes, "allowed_endpoints", "--no-allowed-endpoints")
    if no_tags:
        clear_list(changes, "tags", "--no-tags")
    require_change(changes)
    shown = confirm_tags(client, current_name, registrar.tenant, changes, yes=yes)
    condition = shown if revision is None else revision
    result: SetView = registrar.set_peer(current_name, changes, condition)
    value = {**result["peer"], "changed": result["changed"]}
    return Report(value, _format_change(result, changes), warnings=result["warnings"])


# `peer list` and `device list` take these:
list_options = combine(
    tenant_filter,
    click.option(
        "--tag",
        multiple=True,
        metavar="TAG",
        help="List only peers with this tag; KEY also matches KEY=VALUE."
        " Repeatable: all must match.",
    ),
    click.option(
        "--search",
        metavar="TEXT",
        help="Match a part of a name, tag, owner or description, an address, a prefix or a key.",
    ),
    click.option("--group", metavar="GROUP", help="List only peers of this group."),
    click.option(
        "--state",
        type=click.Choice(["registered", "enrolled", "active", "suspended", "revoked"]),
        help="List only peers in this state. Groups and devices do not register; they are active.",
    ),
    row_limit_option,
    click.option("--after", metavar="NAME[,TENANT]", help="Begin after this peer."),
)


@peer.command("list")
@list_options
@click.option(
    "--online/--offline", default=None, help="List only peers that are online, or offline."
)
@click.option(
    "--kind", type=click.Choice(["host", "group", "device"]), help="List only peers of this kind."
)
@with_client
def list_peers(client: Client, limit: int | None, **filters: Any) -> Report | None:
    """List peers in the natural order of their names."""
    return list_report(client, filters, limit, LIST_COLUMNS)


@peer.command("show")
@click.argument("name", help="Name of the peer, or one of its overlay addresses.")
@tenant_option
@with_client
def show_peer(client: Client, name: str, tenant: str | None) -> Report:
    """Show a peer, its mappings, and what its agent or its gateway sees now."""
    if literal_address(name):
        resolved = client.get("/v1/resolve", given({"eid": name, "tenant": tenant}))
        if resolved["owner"] is not None:
            name = resolved["owner"]
            tenant = resolved["tenant"]
        elif ":" in name:  # Otherwise it may be a name.
            raise NotFoundError(f"no peer has {name} in tenant {resolved['tenant']}")
    view = fetch_peer(client, name, tenant)
    inspection = inspect_peer(client, view)
    return Report({**view, "inspection": inspection}, _format_peer(view, inspection))


target_options = combine(name_argument, tenant_option, revision_option)


@peer.command("suspend")
@target_options
@with_client
def suspend_peer(client: Client, name: str, tenant: str | None, revision: int | None) -> Report:
    """Disconnect a peer until it is resumed.

    It keeps its name and addresses. The exit code is 3 if a server has not confirmed it in time.
    """
    result = client.change("POST", peer_path(name, tenant, "/suspend"), {}, revision)
    return confirmed_report(result, "suspended")


@peer.command("resume")
@target_options
@with_client
def resume_peer(client: Client, name: str, tenant: str | None, revision: int | None) -> Report:
    """Let a suspended peer connect again."""
    if revision is None:
        revision = client.read_etag(peer_path(name, tenant))
    result = client.change("POST", peer_path(name, tenant, "/resume"), {}, revision)
    return confirmed_report(result, "resumed")


@peer.command("revoke")
@target_options
@yes_option
@with_client
def revoke_peer(
    client: Client, name: str, tenant: str | None, revision: int | None, yes: bool
) -> Report:
    """Disconnect a peer, and block its key permanently.

    Its name and addresses become free. The exit code is 3 if a server has not confirmed the
    revocation in time.
    """
    confirm(client, f"Disconnect {name}, and block its key permanently?", yes=yes)
    client.progress.say(f"waiting until every server has revoked {name}")
    result = registrar_for(client, tenant).end(name, revision, revokes=True)
    return confirmed_report(result, "revoked")


@peer.command("delete")
@target_options
@yes_option
@with_client
def delete_peer(
    client: Client, name: str, tenant: str | None, revision: int | None, yes: bool
) -> Report:
    """Disconnect a peer, and free its name and addresses.

    Its host can join again with a new invitation. The exit code is 3 if a server has not confirmed
    the deletion in time.
    """
    confirm(client, f"Disconnect {name}, and delete it?", yes=yes)
    result = registrar_for(client, tenant).end(name, revision)
    return confirmed_report(result, "deleted")


@peer.command("import")
@click.argument(
    "file", type=PATH, help="A CSV file, a hub's wg0.conf or JSON lines; - is standard input."
)
@click.option("--dry-run", is_flag=True, help="Only check the file, and say what would be added.")
@click.option(
    "--out",
    "folder",
    type=PATH,
    metavar="DIRECTORY",
    default="wgmap-import",
    show_default=True,
    help="Private folder for the devices' files, the invitations and a hub's keys.",
)
@click.option(
    "--tenant", metavar="TENANT", help="Tenant of the rows that name none. It is added if need be."
)
@click.option(
    "--valid",
    "valid_s",
    type=parse_duration,
    default="7d",
    show_default=True,
    metavar="TIME",
    help="How long the invitations of hosts are valid.",
)
@click.option("--exit", is_flag=True, help="Let devices reach the Internet, unless a row says no.")
@click.option("--with-deleted", is_flag=True, help="Add deleted tenants and peers again.")
@click.option(
    "--address", metavar="ADDRESS", help="For a wg0.conf: the address of the hub's uplink."
)
@click.option(
    "--gateway-key", metavar="KEY", help="For a wg0.conf without PrivateKey: the hub's public key."
)
@click.option("--group", metavar="GROUP", help="For a wg0.conf: the hub's new group. Default: vpn.")
@click.option(
    "--prefix",
    "prefixes",
    multiple=True,
    metavar="PREFIX",
    help="For a wg0.conf: a further address of the hub, such as its resolver's. Repeatable.",
)
@with_client
def import_peers(client: Client, file: Path, **options: Any) -> Report:
    """Add customers with their devices, sites and hosts, or the peers of a hub.

    The whole file is checked first, and nothing is changed if it has an error. What exists is
    skipped, so the command can be repeated, also after an interruption.
    """
    from wgmap_cluster.cli.importing.run import Options, import_file  # noqa: PLC0415  # slow

    registrar_for(client, None).check_enrolment_by_key()
    return import_file(client, file, Options(**options))


def list_report(
    client: Client, filters: Mapping[str, Any], limit: int | None, columns: Columns
) -> Report | None:
    """Return a page of the peers that match the filters of ``GET /v1/peers``, or print them all."""
    limit = row_limit(limit)
    if not limit:
        print_pages(client, _fetch_pages(client, given(filters), MAX_PAGE_ROWS), columns)
        return None
    found = fetch_peers(client, given(filters), min(limit + 1, MAX_PAGE_ROWS))
    peers = list(islice(found, limit))
    more = ""
    if next(found, None):
        more = f"there are more; use --after {_cursor(peers[-1])}, a filter, or --limit 0"
    return Report(peers, format_table(peers, columns), more=more)


def fetch_peer(client: Client, name: str, tenant: str | None = None) -> "PeerDetailView":
    """Return a peer with its mappings. Raises NotFoundError if no peer has that name."""
    view: PeerDetailView = client.get(peer_path(name, tenant))
    return view


def fetch_peers(
    client: Client, filters: dict[str, Any], page_size: int = MAX_PAGE_ROWS
) -> "Iterator[PeerView]":
    """Yield the peers that match. Each page is fetched when it is needed."""
    return chain.from_iterable(_fetch_pages(client, filters, page_size))


def _fetch_pages(
    client: Client, filters: dict[str, Any], page_size: int
) -> "Iterator[list[PeerView]]":
    query = filters | {"limit": page_size}
    while True:
        page = client.get_page("/v1/peers", query)
        yield page.rows
        if len(page.rows) < page_size:
            return
        # The server's cursor outlives the tenant's name, but a proxy may drop its header.
        query["after"] = page.after or _cursor(page.rows[-1])


def _cursor(view: "PeerView") -> str:
    """Return the pagination cursor after a peer; a bare name would skip later tenants' peers."""
    return f"{view['name']},{view['tenant']}"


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
    secret = read_first_line(path, MAX_SECRET_LINE_BYTES).strip()
    if not secret:
        raise ConfigError(f"{path}: the first line has no secret")
    return secret


def _format_peer(view: "PeerDetailView", inspection: "InspectionView | None") -> str:
    shown = FIELDS_OF_KIND[view["kind"]]
    fields = {title: field for title, field in DETAIL_FIELDS.items() if field in shown}
    if view["signed"] or view["signing_problem"]:
        fields["signed"] = "signed"
    facts = facts_of(inspection) if inspection else {}
    fields |= {title: title for title in facts}
    paragraphs = [format_fields({**view, **facts}, fields), *_format_problems(view)]
    paragraphs += map(bad, inspection["problems"] if inspection else ())
    if view["mappings"]:
        paragraphs.append(format_table(view["mappings"], MAPPING_COLUMNS))
    return "\n\n".join(paragraphs)


def _format_change(result: "SetView", changes: Mapping[str, Any]) -> str:
    """Say whether the peer has changed, and show the new values of the settings in the request."""
    view = result["peer"]
    lines = [f"{view['name']} is {'updated' if result['changed'] else 'unchanged'}"]
    affected = {field for name in changes for field in FIELDS_OF_CHANGE.get(name, (name,))}
    fields = {title: field for title, field in DETAIL_FIELDS.items() if field in affected}
    if values := format_fields(view, fields):  # An empty description is left out.
        lines.append(values)
    return "\n".join([*lines, *_format_problems(view)])


def _format_problems(view: "PeerDetailView") -> list[str]:
    refusal = view["refusal"] and f"its host says: {view['refusal']}"
    problems = barrier_of(view), view["signing_problem"], refusal, view["cloned"]
    return [bad(text) for text in problems if text]


def barrier_of(view: "PeerView") -> str | None:
    """Return why a peer's end date or lock stops its traffic, or None."""
    if view.get("ended"):
        return f"the end date of {view['name']} has come; wgmap peer set --until gives it another"
    if view.get("owner") and not view["unlocked_until"]:
        return f"{view['name']} is locked, until its owner or wgmap device unlock opens it"
    return None
