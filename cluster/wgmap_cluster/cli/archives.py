"""``wgmap backup`` and ``wgmap restore``."""

import argparse
import hashlib
import json
import os
import re
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from wgmap.cli.progress import Progress
from wgmap.errors import ConfigError
from wgmap.wg import keyfile
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.admin.backup import BackupError, Head, Keys, Rows, read, unseal
from wgmap_cluster.cli.client import Client
from wgmap_cluster.cli.commands import Report
from wgmap_cluster.state.rows import Audit, Mapping, Peer

if TYPE_CHECKING:
    from wgmap_cluster.admin.views import RestoredView

PIECE = 64 * 1024
MAX_REVOKE_BYTES = 900 * 1024
NO_KEYS = (
    "the servers' private keys are NOT in this backup: if all servers are lost, every agent must"
    " be given new ones (--encrypt-to KEY includes them, encrypted)"
)


class Content(NamedTuple):
    """What a backup holds."""

    head: Head
    keys: list[Keys]
    rows: Counter[type]
    secrets: int  # peers with a shared secret


def backup(client: Client, options: argparse.Namespace) -> Report:
    """Write a backup: whole and checked, or not at all."""
    if options.encrypt_to is None and _has_keys(options.file):
        fix = "add --encrypt-to KEY, or write to another file"
        raise ConfigError(f"{options.file} has a server's keys, which would be lost: {fix}")
    query = {} if options.encrypt_to is None else {"encrypt_to": options.encrypt_to}
    pieces = _counted(client.receive("/v1/backup", query), None, client.progress)
    content = _write_whole(options.file, pieces)
    peers, mappings = content.rows[Peer], content.rows[Mapping]
    value = {
        "file": str(options.file),
        "cluster_id": content.head.cluster_id.hex(),
        "index": content.head.index,
        "time": content.head.wall,
        "server": content.head.server,
        "peers": peers,
        "mappings": mappings,
        "audit": content.rows[Audit],
        "keys_of": [each.server for each in content.keys],
        "bytes": options.file.stat().st_size,
    }
    servers = ", ".join(each.server for each in content.keys)
    warning = (
        f"encrypted keys of {servers} only: take a backup from each server" if servers else NO_KEYS
    )
    if content.secrets:
        warning += f"\nwgmap: shared secrets of LISP clients ({content.secrets}) ARE in it: keep it"
        warning += " private"
    return Report(value, f"{options.file}: {peers} peers, {mappings} mappings", warning=warning)


def _has_keys(path: Path) -> bool:
    """Say whether a file is a backup with keys; they come right behind its head."""
    with suppress(ConfigError):
        return path.is_file() and Keys in map(type, islice(read(_pieces(path)), 2))
    return False


def _write_whole(path: Path, pieces: Iterable[bytes]) -> Content:
    """Write next to the file, check, sync, rename: under the name is always a whole backup."""
    try:
        descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
        temporary = Path(name)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.writelines(pieces)
                file.flush()
                os.fsync(file.fileno())
            content = _content(temporary)
            temporary.rename(path)
        finally:
            temporary.unlink(missing_ok=True)
        keyfile.sync_directory(path.parent)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or error}") from error
    return content


def _content(path: Path) -> Content:
    """Read a backup to its end; raises BackupError."""
    heads: list[Head] = []
    keys: list[Keys] = []
    rows: Counter[type] = Counter()
    secrets = 0
    for frame in read(_pieces(path)):
        match frame:
            case Head():
                heads.append(frame)
            case Keys():
                keys.append(frame)
            case Rows():
                found = frame.rows()
                rows.update(map(type, found))
                secrets += sum(isinstance(row, Peer) and bool(row.lisp_key) for row in found)
    return Content(heads[0], keys, rows, secrets)


def _pieces(path: Path) -> Iterator[bytes]:
    try:
        with path.open("rb") as file:
            while piece := file.read(PIECE):
                yield piece
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or error}") from error


def _counted(pieces: Iterable[bytes], size: int | None, progress: Progress) -> Iterator[bytes]:
    done = 0
    for piece in pieces:
        yield piece
        done += len(piece)
        progress.tell(done, size, "bytes")


def restore(client: Client, options: argparse.Namespace) -> Report:
    """Put a backup into an empty cluster; with a key, take the servers' keys out of it."""
    if (options.decrypt_with is None) != (options.keys_dir is None):
        raise ConfigError("--decrypt-with and --keys-dir require each other")
    client.progress.say(f"checking {options.file}")
    try:
        content = _content(options.file)
    except BackupError as error:
        raise ConfigError(f"{options.file}: {error}") from error
    if options.decrypt_with is not None:
        return _unsealed(content, options)
    revoked = _names(options.revoke) if options.revoke is not None else []
    view: RestoredView = client.change("POST", "/v1/restore", _sent(client, options.file, revoked))
    return _restored(view)


def _sent(client: Client, path: Path, revoked: list[str]) -> Iterator[bytes]:
    """Yield what identifies this restore, then the backup."""
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256")
    digest.update("\n".join(revoked).encode())
    yield json.dumps({"digest": digest.hexdigest(), "revoke": revoked}).encode() + b"\n"
    yield from _counted(_pieces(path), path.stat().st_size, client.progress)
    client.progress.say("waiting until all of it is in the log")


def _names(path: Path) -> list[str]:
    """Read a list of peers: one name a line; what follows the name, and # lines, are comments."""
    data = b"".join(_pieces(path))
    if len(data) > MAX_REVOKE_BYTES:
        raise ConfigError(f"{path}: over {MAX_REVOKE_BYTES} bytes")
    try:
        lines = data.decode().splitlines()
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path}: {error}") from error
    return sorted({line.split()[0] for line in lines if line.strip() and line.strip()[0] != "#"})


def _restored(view: "RestoredView") -> Report:
    """Say what is there now, and warn of what is not."""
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
    for text, names in (
        ("to be revoked, but not in the backup", view["not_in_backup"]),
        ("servers not in this cluster", view["servers_missing"]),
        ("agents must be given new keys of", view["servers_rekeyed"]),
    ):
        if names:
            warnings.append(f"{text}: {', '.join(names)}")
    return Report(view, "\n".join(lines), warning="\nwgmap: ".join(warnings))


def _unsealed(content: Content, options: argparse.Namespace) -> Report:
    """Write the servers' keys to files, which never replace others."""
    key = keyfile.load(options.decrypt_with)
    if not content.keys:
        raise ConfigError(f"{options.file}: no keys of servers in it")
    written = []
    for each in content.keys:
        directory = options.keys_dir / each.server
        private = unseal(each.sealed, key, content.head.cluster_id, each.server)
        for name, data in private.items():
            path = directory / name
            # Anyone can seal to a public key, a server that was broken into as well.
            if not all(re.fullmatch(r"\w[\w.-]*", part) for part in (each.server, name)):
                raise ConfigError(f"{options.file}: {str(path)!r} is outside --keys-dir; refused")
            if path.exists():
                raise ConfigError(f"{path}: File exists")
            try:
                directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            except OSError as error:
                raise ConfigError(f"{directory}: {error.strerror}") from error
            keyfile.load_or_create(path, PrivateKey(data))
            written.append(str(path))
    text = "\n".join([*written, "next: put them into the state directories"])
    return Report({"written": written}, text)
