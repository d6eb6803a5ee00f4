"""The API's answers as people read them: sentences, tables, "-" for what is not known."""

import ipaddress
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias

from wgmap.addresses import Endpoint
from wgmap.cli.output import aligned, bad, bold, good, key, warn
from wgmap.cli.status import head

if TYPE_CHECKING:
    from wgmap_cluster.admin.views import (
        InstanceView,
        PeerDetailView,
        PeerView,
        StatusView,
    )

GAP = "  "
COLOURS = {
    "registered": good,
    "enrolled": warn,
    "revoked": bad,
    "leader": bold,
    "candidate": warn,
    "unreachable": bad,
}
Answer: TypeAlias = Mapping[str, Any]
Column: TypeAlias = str | tuple[str, str]  # "last seen" shows last_seen; or a title and a field
MAPPING: tuple[Column, ...] = ("version", ("ttl", "ttl_s"), "endpoints")


def table(rows: Iterable[Answer], *columns: Column) -> str:
    """Write columns as wide as their widest cell, under a head in capitals."""
    pairs = [_pair(column) for column in columns]
    cells = [[bold(title.upper()) for title, _ in pairs]]
    cells += [[value(field, row[field]) for _, field in pairs] for row in rows]
    return aligned(cells)


def facts(answer: Answer, *columns: Column) -> str:
    """Write one fact a line."""
    pairs = map(_pair, columns)
    return aligned([[bold(f"{title}:"), value(field, answer[field])] for title, field in pairs])


def _pair(column: Column) -> tuple[str, str]:
    return (column, column.replace(" ", "_")) if isinstance(column, str) else column


def value(field: str, found: Any) -> str:
    """Write the value of a field, whose name says what it is."""
    if found is None or found == []:
        return "-"
    if isinstance(found, list):
        return " ".join(value(field, each) for each in found)
    if isinstance(found, dict):  # an endpoint
        return str(Endpoint(ipaddress.ip_address(found["address"]), found["port"]))
    return _simple(field, found)


def _simple(field: str, found: Any) -> str:
    if isinstance(found, bool):
        return "yes" if found else "no"
    if field.endswith("_s"):
        return duration(found)
    if field.endswith("key"):
        return key(found) or "-"
    return COLOURS.get(found, str)(found) if field == "state" else str(found)


def duration(seconds: float) -> str:
    """Write seconds in the unit that suits them."""
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"


def peers(views: "Iterable[PeerView]") -> str:
    """Write the table of peers."""
    columns = ("name", "instance", "control address", "state", ("seen", "last_seen_s"), "prefixes")
    return table(map(_with_state, views), *columns)


def _with_state(view: "PeerView") -> dict[str, Any]:
    state = "revoked" if view["revoked"] else "registered" if view["registered"] else "enrolled"
    return {**view, "state": state}


def peer(view: "PeerDetailView") -> str:
    """Write all that is known of one peer."""
    lines = facts(
        _with_state(view),
        *("name", "state", ("last seen", "last_seen_s"), "instance", "control key"),
        *("control address", "prefixes", ("endpoints allowed", "allowed_endpoints")),
        *(("LISP authentication", "lisp_auth"), "limit", "revision", "revocation"),
    )
    if view["cloned"]:
        lines += "\n\n" + bad(view["cloned"])
    if view["mappings"]:
        lines += "\n\n" + table(view["mappings"], ("mapping", "prefix"), *MAPPING)
    return lines


def status(view: "StatusView") -> str:
    """Write the state of the cluster, its problems, its sizes and a table of its servers."""
    health = head(view["health"]["state"], view["health"]["text"], view["problems"])
    sizes = facts(view, ("cluster", "cluster_id"), "leader", "peers", "revoked", "mappings")
    newest = max(server["applied_index"] or 0 for server in view["servers"])
    rows = (
        {**one, "behind": None if one["applied_index"] is None else newest - one["applied_index"]}
        for one in view["servers"]
    )
    columns = ("server", "name"), "state", "behind", "authoritative", ("agents", "reachable_agents")
    return "\n\n".join((health, sizes, table(rows, *columns, "version")))


def mappings(views: Iterable[Answer]) -> str:
    """Write the table of mappings with whose they are."""
    return table(views, "instance", ("mapping", "prefix"), "peer", *MAPPING)


def mapping(view: Answer) -> str:
    """Write all of one mapping."""
    columns = ("instance", ("mapping", "prefix"), "peer", "key", "version", ("TTL", "ttl_s"))
    endpoints = ({**one, "endpoint": one} for one in view["endpoints"])
    return facts(view, *columns) + "\n\n" + table(endpoints, "endpoint", "priority", "weight")


def instances(views: "Iterable[InstanceView]") -> str:
    """Write the table of instances."""
    rows = (
        {
            **view,
            "early_packets": "on" if view["early_packets"] else "off",
            "overlay": " ".join(view["overlay"])
            + ("" if view["own_overlay"] else " (the cluster's)"),
            "pool": " ".join(view["pool"]) or "the overlay",
        }
        for view in views
    )
    columns = ("instance", "peers", "mappings", ("most mappings", "max_mappings"))
    return table(rows, *columns, "early packets", "overlay", "pool")


def invitations(views: Iterable[Answer]) -> str:
    """Write the table of invitations."""
    rows = ({**view, "joined": f"{view['joined']} of {view['uses'] or '-'}"} for view in views)
    columns = "id", "name", "joined", ("last joined", "last"), "state", ("expires in", "expires_s")
    return table(rows, *columns)


def audit(views: Iterable[Answer]) -> str:
    """Write the audit trail."""
    return table(views, "number", "time", "server", "operator", "action", "subject", "detail")


def servers(view: Answer) -> str:
    """Write the table of servers."""
    columns = (("server", "name"), ("leads", "leader"), ("votes", "member"), "connected")
    addresses = ("endpoint", ("mesh", "mesh_address"), ("control", "control_address"))
    return table(view["servers"], *columns, *addresses)


def event(view: Answer) -> str:
    """Write one event as a line."""
    detail = " ".join(filter(None, (view.get("subject"), view.get("detail"))))
    return f"{view.get('time', '-')}{GAP}{view['event']:12}{GAP}{detail}"
