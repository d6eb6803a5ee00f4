"""``wgmap backup`` and ``wgmap restore``. The handling of files is in ``backup_file``."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from wgmap.cli.program import PATH
from wgmap.errors import ConfigError
from wgmap_cluster.cli.client import Client
from wgmap_cluster.cli.command import Report, given, with_client

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.backup import RestoredView

NO_KEYS_NOTICE = (
    "the servers' private keys are NOT in this backup: if all servers are lost, every agent must"
    " be given new ones (--encrypt-to KEY includes them, encrypted)"
)


@click.command()
@click.argument("file", type=PATH, help="The backup file to write.")
@click.option(
    "--encrypt-to",
    metavar="KEY",
    help="Include this server's private keys, encrypted to this WireGuard public key.",
)
@with_client
def backup(client: Client, file: Path, encrypt_to: str | None) -> Report:
    """Write a backup of the cluster.

    An existing file is replaced only after the new backup has been verified.
    """
    from wgmap_cluster.cli import backup_file  # noqa: PLC0415  # slow to import

    if encrypt_to is None and backup_file.has_keys(file):
        fix = "add --encrypt-to KEY, or write to another file"
        raise ConfigError(f"{file} has a server's keys, which would be lost: {fix}")
    chunks = client.receive("/v1/backup", given({"encrypt_to": encrypt_to}))
    summary = backup_file.save(file, chunks, client.progress)
    key_owners = [keys.server for keys in summary.keys]
    value = {
        "file": str(file),
        "cluster_id": summary.head.cluster_id.hex(),
        "index": summary.head.index,
        "time": summary.head.wall,
        "server": summary.head.server,
        "peers": summary.peers,
        "mappings": summary.mappings,
        "audit": summary.audit_entries,
        "keys_of": key_owners,
        "bytes": file.stat().st_size,
    }
    notice = NO_KEYS_NOTICE
    if key_owners:
        notice = f"encrypted keys of {', '.join(key_owners)} only: take a backup from each server"
    if summary.lisp_secrets:
        secrets = f"shared secrets of LISP clients ({summary.lisp_secrets})"
        notice += f"\nwgmap: {secrets} ARE in it: keep it private"
    text = f"{file}: {summary.peers} peers, {summary.mappings} mappings"
    return Report(value, text, notice=notice)


@click.command()
@click.argument("file", type=PATH, help="A file written by `wgmap backup`.")
@click.option(
    "--revoke",
    type=PATH,
    metavar="FILE",
    help="File with the names of the peers that were revoked after the backup, one per line.",
)
@click.option(
    "--decrypt-with",
    type=PATH,
    metavar="FILE",
    help="Do not restore, but extract the servers' keys with the private key in this file.",
)
@click.option("--keys-dir", type=PATH, metavar="DIR", help="Directory for the extracted keys.")
@with_client
def restore(
    client: Client,
    file: Path,
    revoke: Path | None,
    decrypt_with: Path | None,
    keys_dir: Path | None,
) -> Report:
    """Restore a backup into an empty cluster."""
    from wgmap_cluster.cli import backup_file  # noqa: PLC0415  # slow to import

    if (decrypt_with is None) != (keys_dir is None):
        raise ConfigError("--decrypt-with and --keys-dir require each other")
    client.progress.say(f"checking {file}")
    summary = backup_file.verify(file)
    if decrypt_with is not None and keys_dir is not None:
        written = backup_file.extract_keys(file, summary, decrypt_with, keys_dir)
        text = "\n".join([*written, "next: put them into the state directories"])
        return Report({"written": written}, text)
    revoked = [] if revoke is None else backup_file.read_peer_names(revoke)
    body = backup_file.restore_request(file, revoked, client.progress)
    return _restore_report(client.change("POST", "/v1/restore", body))


def _restore_report(view: "RestoredView") -> Report:
    """Report the restored state, with a warning for each difference from the old cluster."""
    lines = [
        f"restored {view['peers']} peers and {view['mappings']} mappings"
        f" of cluster {view['backup_of']} as of {view['backup_time']}",
        f"this is cluster {view['cluster_id']}: servers of the old one cannot join it",
    ]
    if view["revoked"]:
        lines.append(f"revoked: {', '.join(view['revoked'])}")
    warnings = [
        f"what was enrolled, changed or revoked after {view['backup_time']} is not known here;"
        " your own records or the old servers' logs may show it",
    ]
    for label, names in (
        ("to be revoked, but not in the backup", view["not_in_backup"]),
        ("servers not in this cluster", view["servers_missing"]),
        ("agents must be given new keys of", view["servers_rekeyed"]),
    ):
        if names:
            warnings.append(f"{label}: {', '.join(names)}")
    return Report(view, "\n".join(lines), notice="\nwgmap: ".join(warnings))
