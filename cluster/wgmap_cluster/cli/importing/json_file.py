"""Reads peers from JSON lines or a JSON array, and enrols them in large batches.

Each object has the fields of ``POST /v1/peers``. Blank lines and lines that start with # are
skipped. A batch is one command of the replicated log, so it is applied completely or not at all.
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from wgmap.cli.api_client import Client
from wgmap.errors import ConfigError, WgmapError
from wgmap.identifiers import PeerNumber
from wgmap_cluster.admin.api.fields import MAX_TENANT
from wgmap_cluster.admin.api.peers import Enrolment
from wgmap_cluster.admin.api.route import MAX_BODY_BYTES, parse
from wgmap_cluster.cli.importing.rows import Mistake, Options, Plan, Row
from wgmap_cluster.state.commands import (
    MAX_COMMAND_BYTES,
    MAX_ENROLLED,
    MAX_ENROLLED_WEIGHT,
    Enrol,
    Origin,
    encode,
)
from wgmap_cluster.state.pools import MAX_HOSTS

MAX_LINE_BYTES = 32 * 1024
MAX_BATCH_PEERS = 200
assert MAX_BATCH_PEERS <= MAX_ENROLLED
_ENVELOPE_BYTES = 1024  # reserved in a request or command for everything but the peers
_SEPARATOR = b", "
_LARGEST_GROUP = PeerNumber((1 << 63) - 1)  # Only the server knows the number of a group.
_NO_ORIGIN = Origin("", "", "")
_START = re.compile(r"(?:\s*+#[^\n]*+)*+\s*+(\{|\[|\Z)")
_GAP = re.compile(r"[\s,]*")  # between the objects of an array


class PeerLine(NamedTuple):
    """One validated line of the import file, which describes one peer."""

    number: int
    text: bytes
    command_bytes: int  # an upper bound on the peer's size in a log command
    weight: int


def is_json(text: str) -> bool:
    """Return whether a file begins like JSON, or has only comments."""
    return _START.match(text) is not None


def read(text: str, options: Options) -> Plan:
    """Return the plan of a file for which ``is_json`` holds."""
    plan = Plan()
    start = _START.match(text)
    assert start is not None
    for number, peer in _array(text, start.end()) if start[1] == "[" else _lines(text):
        if isinstance(peer, dict):
            defaults = {"tenant": options.tenant} if options.tenant else {}
            plan.rows.append(Row(number, "peer", defaults | peer))
        else:
            reason = str(peer) if isinstance(peer, ConfigError) else "must be a JSON object"
            plan.mistakes.append(Mistake(number, reason))
    return plan


def _lines(text: str) -> Iterator[tuple[int, object]]:
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if len(line.encode()) > MAX_LINE_BYTES:
            yield number, ConfigError(f"longer than {MAX_LINE_BYTES} bytes")
        elif line and not line.startswith("#"):
            try:
                yield number, json.loads(line)
            except (ValueError, RecursionError) as error:
                yield number, _invalid(error)


def _array(text: str, position: int) -> Iterator[tuple[int, object]]:
    """Yield the items of an array, each with the line at which it begins."""
    decoder = json.JSONDecoder()
    number = 1
    counted = 0
    while gap := _GAP.match(text, position):
        position = gap.end()
        number += text.count("\n", counted, position)
        counted = position
        if text.startswith("]", position):
            if text[position + 1 :].strip():
                yield number, ConfigError("there is more text after the array")
            return
        try:
            item, position = decoder.raw_decode(text, position)
        except (ValueError, RecursionError) as error:
            yield getattr(error, "lineno", number), _invalid(error)
            return
        is_long = position - counted > MAX_LINE_BYTES
        yield number, ConfigError(f"longer than {MAX_LINE_BYTES} bytes") if is_long else item


def _invalid(error: ValueError | RecursionError) -> ConfigError:
    if isinstance(error, json.JSONDecodeError):
        return ConfigError(f"invalid JSON: {error.msg}, at column {error.colno}")
    return ConfigError("invalid JSON: it is nested too deeply, or has an endless number")


def enrol(client: Client, rows: Sequence[Row], source: str) -> None:
    """Enrol the peers of valid rows. Raises a WgmapError that names the file and the line."""
    done = 0
    for batch in _split_batches(map(_measure, rows)):
        client.progress.count(done, len(rows), "peers")
        _send_batch(client, batch, source, done)
        done += len(batch)


def _measure(row: Row) -> PeerLine:
    text = json.dumps(row.fields, ensure_ascii=False, separators=(",", ":")).encode()
    largest = parse(text, Enrolment).peer(MAX_TENANT, lambda _name: _LARGEST_GROUP)
    command = Enrol((replace(largest, host_number=MAX_HOSTS),), _NO_ORIGIN)
    return PeerLine(row.line, text, len(encode(command)), largest.weight)


def _split_batches(lines: Iterator[PeerLine]) -> Iterator[list[PeerLine]]:
    """Split the import into batches that each fit into one API request and one log command."""
    batch: list[PeerLine] = []
    body_bytes = _ENVELOPE_BYTES
    command_bytes = _ENVELOPE_BYTES
    weight = 0
    for line in lines:
        line_bytes = len(line.text) + len(_SEPARATOR)
        is_full = (
            len(batch) >= MAX_BATCH_PEERS
            or body_bytes + line_bytes > MAX_BODY_BYTES
            or command_bytes + line.command_bytes > MAX_COMMAND_BYTES
            or weight + line.weight > MAX_ENROLLED_WEIGHT
        )
        if batch and is_full:
            yield batch
            batch = []
            body_bytes = _ENVELOPE_BYTES
            command_bytes = _ENVELOPE_BYTES
            weight = 0
        batch.append(line)
        weight += line.weight
        body_bytes += line_bytes
        command_bytes += line.command_bytes
    if batch:
        yield batch


def _send_batch(client: Client, batch: list[PeerLine], source: str, imported: int) -> None:
    body = b'{"peers": [' + _SEPARATOR.join(line.text for line in batch) + b"]}"
    try:
        client.change("POST", "/v1/imports", [body])
    except WgmapError as error:
        location = f"line {batch[0].number} to {batch[-1].number}"
        if error.position is not None and 0 <= error.position < len(batch):
            location = f"line {batch[error.position].number}"
        message = f"{source}: {location}: {error}"
        if imported:
            message += f" ({imported} peers are imported)"
        raise type(error)(message) from error
