"""``wgmap backup`` and ``wgmap restore``. The handling of files is in ``backup_file``."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from wgmap.cli.api_client import Client
from wgmap.cli.program import PATH
from wgmap.errors import ConfigError, ExitCode
from wgmap.text import one_line
from wgmap_cluster.cli.command import Report, given, repeatable, with_client

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.backup import RestoredView
    from wgmap_cluster.admin.backup import Head
    from wgmap_cluster.cli.backup_file import Opened
    from wgmap_cluster.cli.newer_states import Findings

MAX_NAMED = 256  # in one line of a restore's output
NO_KEYS_NOTICE = (
    "the servers' private keys are NOT in this backup: after a restore, agents must search for the"
    " new servers (--encrypt-to KEY includes the keys, and encrypts the backup)"
)
CLUSTER_KEY_NOTICE = (
    "it has the cluster's key, with which anybody can pose as the cluster: guard it"
)

revoke_option = click.option(
    "--revoke",
    type=PATH,
    metavar="FILE",
    help="File with the names of the peers that were revoked after the backup, one per line."
    " Outside of the default tenant, write TENANT/NAME.",
)
newer_option = click.option(
    "--newer",
    type=click.Path(exists=True, path_type=Path),
    multiple=True,
    metavar="PATH",
    help="A further backup, folder of backups or state directory, whose revocations and suspensions"
    " are kept if it is newer. May be repeated.",
)
decrypt_option = click.option(
    "--decrypt-with",
    type=PATH,
    metavar="FILE",
    help="File with the private key of an encrypted backup.",
)


@click.command()
@click.argument("file", type=PATH, help="The backup file to write.")
@click.option(
    "--encrypt-to",
    metavar="KEY",
    help="Encrypt the backup to this WireGuard public key, and include this server's private keys.",
)
@with_client
def backup(client: Client, file: Path, encrypt_to: str | None) -> Report:
    """Write a backup of the cluster.

    An existing file is replaced only after the new backup has been verified. Without a quorum the
    backup has what this server knows, it replaces no file, and the exit code is 3.
    """
    from wgmap_cluster.admin import backup_store  # noqa: PLC0415  # slow to import
    from wgmap_cluster.cli import backup_file  # noqa: PLC0415  # slow to import

    if encrypt_to is None and backup_file.has_keys(file):
        fix = "add --encrypt-to KEY, or write to another file"
        raise ConfigError(f"{file} has a server's keys, which would be lost: {fix}")
    chunks = client.receive("/v1/backup", given({"encrypt_to": encrypt_to}))
    chunks = backup_file.with_progress(chunks, None, client.progress)
    summary, is_encrypted, lisp_secrets = backup_store.save(file, chunks)
    value = {
        "file": str(file),
        "cluster_id": summary.cluster_id.hex(),
        "index": summary.index,
        "time": summary.wall,
        "server": summary.server,
        "confirmed": summary.confirmed,
        "peers": summary.peers,
        "mappings": summary.mappings,
        "audit": summary.audit_entries,
        "keys_of": [summary.server] if is_encrypted else [],
        "bytes": file.stat().st_size,
    }
    server = one_line(summary.server)
    notice = f"{NO_KEYS_NOTICE}\nwgmap: {CLUSTER_KEY_NOTICE}"
    if is_encrypted:
        notice = f"encrypted, with the keys of {server} only: take a backup from each server"
    if lisp_secrets:
        secrets = f"shared secrets of LISP clients ({lisp_secrets})"
        notice += f"\nwgmap: {secrets} ARE in it: keep it private"
    text = f"{file}: {summary.peers} peers, {summary.mappings} mappings"
    if summary.confirmed:
        return Report(value, text, notice=notice)
    notice += (
        "\nwgmap: no quorum confirms this backup: it has the changes up to index"
        f" {summary.index}, and lacks any enrolment, change or revocation that has not reached"
        f" {server}. If the other servers are lost for good, restore this server's"
        " state directory, which may have more (docs/operate/recovery.md); on etcd, see"
        " docs/reference/etcd.md"
    )
    return Report(value, text, ExitCode.UNCONFIRMED, notice)


@click.command()
@click.argument("file", type=PATH, help="A file written by `wgmap backup`, or a state directory.")
@revoke_option
@newer_option
@decrypt_option
@click.option(
    "--keys-dir",
    type=PATH,
    metavar="DIR",
    help="Do not restore, but extract the servers' keys into this directory.",
)
@with_client
def restore(  # one for each option
    client: Client,
    file: Path,
    *,
    revoke: Path | None,
    newer: tuple[Path, ...],
    decrypt_with: Path | None,
    keys_dir: Path | None,
) -> Report:
    """Restore a backup, or a stopped server's state directory, into an empty cluster.

    A state directory is only read. All changes in its log are restored, including the last ones,
    which the server did not yet know to be committed. `wgmap-server restore` also founds the
    empty cluster.

    Revocations and suspensions are kept from any newer state beside the file, or in this machine's
    state directory. Tokens stay suspended until `wgmap token resume`, except those of gateways.
    """
    from wgmap_cluster.cli import backup_file, newer_states  # noqa: PLC0415  # slow to import
    from wgmap_cluster.config import DEFAULT_STATE_DIR  # noqa: PLC0415  # slow to import

    if keys_dir is not None and decrypt_with is None:
        raise ConfigError("--keys-dir requires --decrypt-with")
    client.progress.say(f"checking {file}")
    opened = backup_file.open_source(file, decrypt_with)
    if keys_dir is not None:
        written = backup_file.extract_keys(file, opened, keys_dir)
        text = "\n".join([*written, "next: put them into the state directories"])
        return Report({"written": written}, text)
    revoked = [] if revoke is None else backup_file.read_peer_names(revoke)
    client.progress.say("looking for newer states")
    places = DEFAULT_STATE_DIR, *newer
    opened, findings = newer_states.keep_withdrawals(opened, file, places, decrypt_with)
    return send_restore(client, opened, revoked, findings)


def send_restore(
    client: Client, opened: "Opened", revoked: list[str], findings: "Findings"
) -> Report:
    """Restore a backup into an empty cluster, and report the data that the backup lacks."""
    from wgmap_cluster.cli import backup_file  # noqa: PLC0415  # slow to import

    body = backup_file.restore_request(opened.chunks, revoked, client.progress)
    with repeatable():
        view = client.change("POST", "/v1/restore", body)
    warnings = _differences(view, opened.head, findings)
    warnings += (f"not searched for revocations: {error}" for error in findings.unreadable)
    if opened.uncommitted:
        warnings.append(
            f"changes that were stored, but not known to be committed: {opened.uncommitted};"
            " they are restored, and wgmap audit shows those of operators"
        )
    return _restore_report(view, findings, warnings)


def _restore_report(view: "RestoredView", findings: "Findings", warnings: list[str]) -> Report:
    lines = [
        f"restored {view['peers']} peers and {view['mappings']} mappings"
        f" of cluster {view['backup_of']} as of {view['backup_time']}",
        f"this is cluster {view['cluster_id']}: servers of the old one cannot join it",
    ]
    if view["revoked"]:
        lines.append(f"revoked: {', '.join(view['revoked'])}")
    lines += _describe_findings(findings)
    kept = [row._asdict() for row in findings.kept]
    value = {**view, "newer_states": findings.states, "kept": kept}
    return Report(value, "\n".join(lines), notice="\nwgmap: ".join(warnings))


def _describe_findings(findings: "Findings") -> list[str]:
    """Return the lines that name the newer states, and the withdrawals that were kept from them."""
    if not findings.states:
        return []
    names: dict[str, list[str]] = {}
    for kind, name, state, cause in findings.kept:
        reason = "" if cause == state else f", because they were {cause}"
        names.setdefault(f"{kind}s {state}{reason}", []).append(name)
    outcome = "kept from" if names else "nothing to keep from"
    heading = f"{outcome} the newer state in {', '.join(findings.states)}"
    return [heading, *(f"  {label}: {_name_some(names[label])}" for label in names)]


def _name_some(names: list[str]) -> str:
    unnamed = len(names) - MAX_NAMED
    return ", ".join(names[:MAX_NAMED]) + (f" and {unnamed:,} more" if unnamed > 0 else "")


def _differences(view: "RestoredView", head: "Head", findings: "Findings") -> list[str]:
    """Return a warning for each difference between the restored cluster and the backed-up one."""
    lost = f"after {view['backup_time']}"
    if not head.confirmed:
        lost = "but had not reached the surviving server"
    what = "enrolled or changed" if findings.states else "enrolled, changed or revoked"
    warnings = [
        f"what was {what} {lost} is not known here;"
        " your own records or the old servers' logs may show it",
        "repeat every suspension, revocation and deletion of a peer or a tenant that is missing:"
        " until then they have their former rights",
    ]
    if tokens := view["suspended_tokens"]:
        warnings.append(
            "tokens are suspended; revoke any that must not return, and then run wgmap token"
            f" resume: {_name_some(tokens)}"
        )
    if tokens := view["valid_tokens"]:
        warnings.append(f"tokens that are valid (wgmap token revoke): {_name_some(tokens)}")
    warnings.append(
        "open invitations are not restored: hosts that have not joined yet need new ones"
    )
    # Agents learn the list of servers from any server whose key they know.
    replaced = {*view["servers_missing"], *view["servers_rekeyed"]}
    is_any_kept = any(name not in replaced for name, _ in head.servers)
    rekeyed = "agents learn the new keys of"
    if not is_any_kept:
        rekeyed = "agents must search for the cluster, or join again, to learn the new keys of"
    for label, names in (
        ("to be revoked, but not in the backup", view["not_in_backup"]),
        ("servers not in this cluster", view["servers_missing"]),
        (rekeyed, view["servers_rekeyed"]),
    ):
        if names:
            warnings.append(f"{label}: {', '.join(names)}")
    return warnings
