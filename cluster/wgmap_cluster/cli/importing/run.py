"""Checks a whole file, first here and then at a server, and only then imports it."""

import json
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from wgmap.cli.api_client import Client
from wgmap.errors import ConfigError, ConflictError, WgmapError
from wgmap.inputs import STANDARD_INPUT, describe, read_text
from wgmap.text import one_line
from wgmap_cluster.admin.api import imports
from wgmap_cluster.admin.api.route import MAX_BODY_BYTES, parse
from wgmap_cluster.cli.command import Report, repeatable
from wgmap_cluster.cli.device_files import with_own_file, with_private_key
from wgmap_cluster.cli.importing import csv_file, hub_file, json_file
from wgmap_cluster.cli.importing.folder import Folder, invitation_path
from wgmap_cluster.cli.importing.rows import MAX_LISTED, Kind, Mistake, Options, Plan, Row

__all__ = ["Options", "import_file", "parse_file"]

MAX_FILE_BYTES = 256 << 20
_ENVELOPE_BYTES = 1024  # of a request, besides its rows
_KEYS = "key", "device_key", "control_key"
_NOUNS: dict[Kind, str] = {
    "tenant": "tenants",
    "group": "groups",
    "device": "devices",
    "host": "invitations",
}
_COLUMNS = {"key": "device_key", "networks": "routes"}  # of a CSV file, by the API's fields


def import_file(client: Client, path: Path, options: Options) -> Report:
    """Import a file. Raises a WgmapError that names each line with an error."""
    source = describe(path)
    plan = _read(client, path, options)
    folder = Folder(options.folder)
    rows = _in_order(_without_mistakes(plan, folder))
    if not rows and not plan.mistakes:
        plan.warnings.append(f"{source} has no rows")
    importer = _Importer(client, options, folder, plan)
    importer.check(rows)
    _raise_mistakes(source, plan.mistakes, "nothing was imported")
    pending = [row for row in rows if importer.is_pending(row)]
    needs_folder = bool(plan.secrets) or any(
        row.wants_file or row.kind == "host" for row in pending
    )
    if needs_folder:
        folder.check()
    if not options.dry_run:
        if needs_folder:
            keyless = (_place(row) for row in pending if row.fields.get("any_key"))
            folder.begin(keyless, (_place(row) for row in pending if row.kind == "host"))
        for relative, text in plan.secrets.items():
            folder.write(relative, text)
        with repeatable():
            json_file.enrol(client, [row for row in pending if row.kind == "peer"], source)
            importer.add([row for row in pending if row.kind != "peer"])
        _raise_mistakes(source, plan.mistakes, "the other rows are imported; run it again")
        folder.finish(_place(row) for row in rows if row.kind != "tenant")
        if folder.is_unfinished:
            plan.warnings.append(
                f"repeat the interrupted import of another list into {folder.path}"
            )
    return _report(rows, plan, folder, is_dry_run=options.dry_run)


def _read(client: Client, path: Path, options: Options) -> Plan:
    client.progress.say(f"reading {describe(path)}")
    is_typed = path == STANDARD_INPUT and sys.stdin.isatty()
    if is_typed:
        client.progress.stop()  # The progress line would overwrite the input.
    text = read_text(path, MAX_FILE_BYTES)
    if is_typed:
        client.progress.start()
    try:
        return parse_file(text, options)
    except ConfigError as error:
        raise ConfigError(f"{describe(path)}: {error}") from error


def parse_file(text: str, options: Options) -> Plan:
    """Read a file of any kind. Raises ConfigError if no single line is the cause."""
    if hub_file.SECTION.search(text):
        return hub_file.read(text, options)
    if options.address or options.gateway_key or options.group or options.prefixes:
        raise ConfigError("--address, --gateway-key, --group and --prefix are for a wg0.conf")
    read = json_file.read if json_file.is_json(text) else csv_file.read
    return read(text, options)


def _without_mistakes(plan: Plan, folder: Folder) -> Iterator[Row]:
    """Yield the rows that are valid in themselves, and repeat no name, key or fixed address."""
    lines: dict[tuple[object, ...], int] = {}
    invalid_tenants = set()
    for row in plan.rows:
        try:
            if row.kind == "device" and "key" not in row.fields:
                row.fields |= {"key": str(folder.key_of(*_place(row)).public), "any_key": True}
            parse(_encode({row.kind: row.fields}), imports.Row)
            _claim(row, lines)
        except ConfigError as error:
            field, colon, rest = str(error).removeprefix(f"{row.kind}.").partition(":")
            reason = (
                rest.strip() if field == row.kind else f"{_COLUMNS.get(field, field)}{colon}{rest}"
            )
            plan.mistakes.append(Mistake(row.line, reason))
            if row.kind in ("tenant", "group"):
                invalid_tenants.add(row.tenant)
        else:
            if row.tenant not in invalid_tenants:
                yield row


def _claim(row: Row, lines: dict[tuple[object, ...], int]) -> None:
    """Record the line of a row's unique values. Raises ConfigError if another line has one."""
    for claim in dict.fromkeys(_claims(row)):
        if claim in lines:
            raise ConfigError(f"{claim[0]}: {claim[-1]} is in line {lines[claim]} already")
        lines[claim] = row.line


def _claims(row: Row) -> Iterator[tuple[object, ...]]:
    """Yield the values that no second row may have, each after the name of its field."""
    if row.kind == "tenant":
        return
    yield "name", _place(row)[0], row.name.lower()
    yield from (("key", row.fields[field]) for field in _KEYS if row.fields.get(field))
    if row.kind != "group":
        for field in ("prefixes", "routes"):
            yield from ((field, _place(row)[0], each) for each in row.fields.get(field) or ())


def _place(row: Row) -> tuple[str, str]:
    return row.tenant or "default", row.name


def _in_order(rows: Iterator[Row]) -> list[Row]:
    """Return the rows with those of each tenant together."""
    by_tenant = defaultdict[str | None, list[Row]](list)
    for row in rows:
        by_tenant[row.tenant].append(row)
    return [row for own in by_tenant.values() for row in own]


def _encode(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode(errors="replace")


class _Importer:
    """Sends rows to /v1/imports/rows in batches, and records what became of each."""

    def __init__(self, client: Client, options: Options, folder: Folder, plan: Plan) -> None:
        self._client = client
        self._options = options
        self._folder = folder
        self._plan = plan
        self._unwritten: set[int] = set()  # the IDs of rows whose files an interruption has lost

    def check(self, rows: Sequence[Row]) -> None:
        """Try all rows at a server, which changes nothing."""
        placements = 0
        added = Counter[tuple[str | None, bool]]()  # by tenant, and whether they are devices
        for batch, repeated in self._batches(rows, "checked", repeats_tenant=True):
            tenant = batch[0].tenant
            peers, devices = added[tenant, False] + added[tenant, True], added[tenant, True]
            earlier = {"placements": placements, "peers": peers, "devices": devices}
            results = self._send(batch, dry_run=True, earlier=earlier)
            for row, view in list(zip(batch, results, strict=True))[repeated:]:
                self._record(row, view)
                placements += view["placed"]
                if view["outcome"] == "added" and row.kind in ("device", "host", "peer"):
                    added[row.tenant, row.kind == "device"] += 1
                elif view["outcome"] == "unchanged":
                    self._note_existing(row, view)

    def _note_existing(self, row: Row, view: imports.RowView) -> None:
        if view["detail"]:
            self._plan.warnings.append(f"line {row.line}: {row.name} exists: {view['detail']}")
        is_ours = view["device"] and view["device"]["device_key"] == row.fields["key"]
        if row.wants_file and is_ours and self._folder.is_unfinished:
            self._unwritten.add(id(row))
        if row.kind == "host" and self._folder.lacks_invitation(*_place(row)):
            self._unwritten.add(id(row))

    def is_pending(self, row: Row) -> bool:
        """Return whether a checked row is to be added, or its file to be written."""
        return row.outcome == "added" or id(row) in self._unwritten

    def add(self, rows: Sequence[Row]) -> None:
        """Add rows, and write their files."""
        for row in rows:
            if row.kind == "host":  # An earlier copy of the request may have lost its answer.
                row.fields["withdraw_open"] = True
        for batch, _ in self._batches(rows, "imported", repeats_tenant=False):
            for row, view in zip(batch, self._send(batch), strict=True):
                if view["outcome"] != "unchanged":
                    self._record(row, view)
                self._write_file(row, view)

    def _write_file(self, row: Row, view: imports.RowView) -> None:
        tenant, name = _place(row)
        if invitation := view["invitation"]:
            self._folder.write(invitation_path(tenant, name), f"{invitation}\n")
        device: Any = view["device"]
        if row.wants_file and device and device["device_key"] == row.fields["key"]:
            typed = {field: row.fields.get(field) for field in ("dns", "no_dns", "mtu")}
            rendered = with_own_file(device | {"warnings": []}, typed)
            self._plan.warnings += (f"line {row.line}: {each}" for each in rendered["warnings"])
            text = rendered["config"]
            if row.fields.get("any_key"):
                text = with_private_key(text, self._folder.key_of(tenant, name))
            self._folder.write(Path(tenant, f"{name}.conf"), text)

    def _record(self, row: Row, view: imports.RowView) -> None:
        row.outcome = view["outcome"]
        if row.outcome == "refused":
            self._plan.mistakes.append(Mistake(row.line, view["detail"], view["status"] or 0))

    def _batches(
        self, rows: Sequence[Row], verb: str, *, repeats_tenant: bool
    ) -> Iterator[tuple[list[Row], int]]:
        """Yield the rows in batches that fit a request, each with its number of repeated rows.

        A check keeps nothing, so a batch that continues a tenant repeats that tenant and its group.
        """
        batch: list[Row] = []
        heads: list[Row] = []
        repeated = 0
        size = _ENVELOPE_BYTES
        for done, row in enumerate(rows):
            if done == 0:
                self._client.progress.count(0, len(rows), f"rows {verb}")
            if heads and heads[0].tenant != row.tenant:
                heads = []
            row_bytes = _size(row)
            if batch and (len(batch) >= imports.MAX_ROWS or size + row_bytes > MAX_BODY_BYTES):
                yield batch, repeated
                self._client.progress.count(done, len(rows), f"rows {verb}")
                batch = list(heads)
                repeated = len(heads)
                size = _ENVELOPE_BYTES + sum(map(_size, heads))
            batch.append(row)
            size += row_bytes
            if repeats_tenant and row.kind in ("tenant", "group"):
                heads.append(row)
        if batch:
            yield batch, repeated

    def _send(self, batch: list[Row], **fields: object) -> list[imports.RowView]:
        body = {
            "rows": [{row.kind: row.fields} for row in batch],
            "with_deleted": self._options.with_deleted,
            **fields,
        }
        views: list[imports.RowView] = self._client.change(
            "POST", "/v1/imports/rows", [_encode(body)]
        )
        if len(views) != len(batch):
            raise WgmapError(f"the server has answered for {len(views)} of {len(batch)} rows")
        return views


def _size(row: Row) -> int:
    return len(_encode({row.kind: row.fields})) + len(b",")


def _raise_mistakes(source: str, mistakes: list[Mistake], consequence: str) -> None:
    if not mistakes:
        return
    ordered = sorted(set(mistakes))
    lines = [
        one_line(f"{source}: line {each.line}: {each.reason}") for each in ordered[:MAX_LISTED]
    ]
    count = "1 error" if len(ordered) == 1 else f"{len(ordered):,} errors"
    omitted = f", of which these are the first {MAX_LISTED}" if len(ordered) > MAX_LISTED else ""
    is_input = any(each.status == ConfigError.http_status for each in ordered)
    error = (ConfigError if is_input else ConflictError)(
        "\nwgmap: ".join([*lines, f"{count}{omitted}; {consequence}"])
    )
    error.has_lines = True  # Each has passed ``one_line``.
    raise error


def _report(rows: list[Row], plan: Plan, folder: Folder, *, is_dry_run: bool) -> Report:
    counts = Counter((row.kind, row.outcome) for row in rows)
    peers = Counter(row.outcome for row in rows if row.kind != "tenant")
    added = {noun: counts[kind, "added"] for kind, noun in _NOUNS.items()}
    enrolled = peers["added"] - added["invitations"]
    value = {
        "enrolled": enrolled,
        "unchanged": peers["unchanged"],
        "tenants": added["tenants"],
        "invitations": added["invitations"],
        "deleted": peers["deleted"],
        "files": folder.written,
        "folder": str(folder.path) if folder.written else None,
        "dry_run": is_dry_run,
    }
    others = [f"{count} {noun}" for noun, count in added.items() if count]
    text = f"{enrolled} peers enrolled, {peers['unchanged']} were there already"
    lines = [f"a dry run, which would end with: {text}" if is_dry_run else text]
    lines += [f"new: {', '.join(others)}"] if others else []
    if folder.written:
        lines.append(f"{folder.written} files with secrets are in {folder.path}")
    warnings = plan.warnings[:MAX_LISTED]
    if deleted := [row.name for row in rows if row.outcome == "deleted"]:
        names = ", ".join(deleted[:MAX_LISTED])
        warnings.append(f"{len(deleted)} were deleted earlier, and need --with-deleted: {names}")
    return Report(value, "\n".join(lines), warnings=warnings)
