"""The work of ``wgmap peer import``: enrols many peers from a file of JSON lines.

Each line is an object with the fields of ``POST /v1/peers``. Blank lines and lines that start with
# are skipped. The whole file is validated first, and then sent in batches. A batch is one command
of the replicated log, so it is applied completely or not at all. A peer that already exists with
the same values is left unchanged, so an interrupted import can be repeated.
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from wgmap.cli.api_client import Client
from wgmap.errors import ConfigError, WgmapError
from wgmap.identifiers import PeerNumber
from wgmap.inputs import STANDARD_INPUT, describe, read_lines
from wgmap_cluster.admin.api.fields import MAX_TENANT
from wgmap_cluster.admin.api.peers import Enrolment
from wgmap_cluster.admin.api.route import MAX_BODY_BYTES, parse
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


class PeerLine(NamedTuple):
    """One validated line of the import file, which describes one peer."""

    number: int
    text: bytes
    command_bytes: int  # an upper bound on the peer's size in a log command
    weight: int


def import_file(client: Client, path: Path) -> tuple[int, int]:
    """Enrol all peers of a file. Return the numbers of new and of unchanged peers.

    Raises a WgmapError that names the file and the line.
    """
    source = describe(path)
    client.progress.say(f"reading {source}")
    is_typed = path == STANDARD_INPUT and sys.stdin.isatty()
    if is_typed:
        client.progress.stop()  # The progress line would overwrite the input.
    lines = list(_validate_lines(read_lines(path, MAX_LINE_BYTES), source))
    if is_typed:
        client.progress.start()
    enrolled = 0
    unchanged = 0
    for batch in _split_batches(lines):
        client.progress.count(enrolled + unchanged, len(lines), "peers")
        result = _send_batch(client, batch, source, enrolled + unchanged)
        enrolled += result["enrolled"]
        unchanged += result["unchanged"]
    return enrolled, unchanged


def _validate_lines(lines: Iterator[bytes], source: str) -> Iterator[PeerLine]:
    line_numbers: dict[object, int] = {}  # by the peer's tenant and name
    for number, line in enumerate(lines, 1):
        text = line.strip()
        if not text or text.startswith(b"#"):
            continue
        try:
            peer = _parse_peer(text, line_numbers)
        except ConfigError as error:
            raise ConfigError(f"{source}: line {number}: {error}") from error
        line_numbers[peer.tenant or "default", peer.name] = number
        largest = peer.peer(MAX_TENANT, lambda _name: _LARGEST_GROUP)
        command = Enrol((replace(largest, host_number=MAX_HOSTS),), _NO_ORIGIN)
        yield PeerLine(number, text, len(encode(command)), largest.weight)


def _parse_peer(text: bytes, line_numbers: dict[object, int]) -> Enrolment:
    peer = parse(text, Enrolment)
    if earlier := line_numbers.get((peer.tenant or "default", peer.name)):
        raise ConfigError(f"name: {peer.name} is in line {earlier} already")
    return peer


def _split_batches(lines: list[PeerLine]) -> Iterator[list[PeerLine]]:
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


def _send_batch(
    client: Client, batch: list[PeerLine], source: str, imported: int
) -> dict[str, int]:
    # The lines are sent verbatim. Encoding them again could make them longer than counted.
    body = b'{"peers": [' + _SEPARATOR.join(line.text for line in batch) + b"]}"
    try:
        result: dict[str, int] = client.change("POST", "/v1/imports", [body])
    except WgmapError as error:
        location = f"line {batch[0].number} to {batch[-1].number}"
        if error.position is not None and 0 <= error.position < len(batch):
            location = f"line {batch[error.position].number}"
        message = f"{source}: {location}: {error}"
        if imported:
            message += f" ({imported} peers of earlier lines are imported; it is safe to run again)"
        raise type(error)(message) from error
    return result
