"""Fetches and formats what a host's agent or a device's gateway sees now."""

from typing import TYPE_CHECKING

from wgmap.cli.api_client import Client, path_segment
from wgmap.cli.output import format_size
from wgmap.errors import WgmapError
from wgmap_cluster.cli.tables import Row, format_duration

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.inspection import InspectionView


def inspect_peer(client: Client, peer: Row, *, measure: bool = False) -> "InspectionView | None":
    """Return the present state of a host or a device; None for a group, or if the request fails.

    It only adds to what the servers know, so it must not keep a command from showing that.
    """
    if peer["kind"] == "group" or peer["revoked"]:
        return None
    client.progress.say(f"asking for the state of {peer['name']}")
    query = {"tenant": peer["tenant"], "measure": int(measure)}
    try:
        view: InspectionView = client.get(
            f"/v1/peers/{path_segment(peer['name'])}/inspection", query
        )
    except WgmapError as error:
        client.warnings.append(f"the present state of {peer['name']} is unknown: {error}")
        return None
    return view


def facts_of(view: "InspectionView") -> dict[str, str]:
    """Return the known values as text, by their titles."""
    facts = {}
    if view["connected"] is not None:
        facts["session"] = f"{'yes' if view['connected'] else 'none'} at {view['reported_by']}"
    if view["endpoint"] and view["handshake_age_s"] is not None:
        facts["endpoint"] = view["endpoint"]
        facts["last handshake"] = f"{format_duration(view['handshake_age_s'])} ago"
    if view["bytes_in"] is not None and view["bytes_out"] is not None:
        received, sent = format_size(view["bytes_in"]), format_size(view["bytes_out"])
        facts["bytes"] = f"{received} from it, {sent} to it"
    if (ping := view["ping"]) and ping["median_ms"] is not None:
        delay = f"{ping['median_ms']} ms, at most {ping['max_ms']} ms"
        facts["ping"] = f"{ping['lost']} of {ping['sent']} lost, {delay}"
    if view["tunnels"] is not None:
        facts["tunnels"] = f"{view['tunnels']} up, {view['relayed']} of them relayed"
    return facts
