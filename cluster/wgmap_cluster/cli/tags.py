"""Tag options of ``wgmap peer set`` and ``wgmap group set``, and a preview of their ACL effect."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import click

from wgmap.cli.api_client import Client
from wgmap_cluster.cli.command import combine, confirm, yes_option
from wgmap_cluster.cli.policies import format_losses
from wgmap_cluster.cli.trust.registrar import Shown, peer_path

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.policies import TagDiffView

_FIELDS = ("tags", "add_tags", "remove_tags")

tag_change_options = combine(
    click.option(
        "--add-tag",
        "add_tags",
        multiple=True,
        metavar="TAG",
        help="Add a tag, or change the value of its key. The others stay. Repeatable.",
    ),
    click.option(
        "--remove-tag",
        "remove_tags",
        multiple=True,
        metavar="TAG",
        help="Remove a tag; KEY also removes KEY=VALUE. Repeatable.",
    ),
    click.option("--no-tags", is_flag=True, help="Remove all tags."),
    yes_option,
)


def confirm_tags(
    client: Client, name: str, tenant: str | None, changes: Mapping[str, Any], *, yes: bool
) -> Shown | None:
    """Preview a tag change, and ask for confirmation. Raises WgmapError if it is declined.

    The preview lists the pairs of peers that would lose access, and the tags that ``--tag`` would
    remove. If there are none, nothing is printed.

    Returns the state of the peer that was previewed, or None if no tag changes.
    """
    body = {field: changes[field] for field in _FIELDS if field in changes}
    if not body:
        return None
    peer = client.get(peer_path(name, tenant))
    view: TagDiffView = client.change("POST", peer_path(name, tenant, "/diff"), body)
    lines = list(format_losses(view))
    if body.get("tags") and view["removed"]:
        lines.insert(0, f"--tag removes {' '.join(view['removed'])}; --add-tag keeps other tags")
    if lines:
        client.progress.stop()
        click.echo("\n".join(lines), err=True)
        confirm(client, "Change the tags?", yes=yes)
    return Shown(int(view["revision"]), {"tags": peer["tags"]})
