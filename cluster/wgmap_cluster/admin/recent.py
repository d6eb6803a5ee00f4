"""Hands the observations and the charts' samples from one admin process to the next."""

from contextlib import suppress
from pathlib import Path

import msgspec

from wgmap_cluster import state_dir
from wgmap_cluster.admin.api.events import Observation
from wgmap_cluster.admin.api.history import Sample
from wgmap_cluster.admin.api.root import AdminApi

FILE = "recent.json"  # in the state directory


class _Recent(msgspec.Struct):
    cluster_id: bytes
    observations: list[Observation]
    samples: list[Sample]


def save(api: AdminApi, directory: Path) -> None:
    """Write the file. A failure is logged, and only leaves a gap in the charts."""
    cluster_id = api.machine.state.cluster.id
    recent = _Recent(cluster_id, list(api.events.observations), api.history.list_samples())
    state_dir.write(directory / FILE, msgspec.json.encode(recent).decode(), durable=False)


def load(api: AdminApi, directory: Path) -> None:
    """Read the file, unless it is missing, damaged or of another cluster."""
    with suppress(OSError, msgspec.DecodeError):
        recent = msgspec.json.decode((directory / FILE).read_bytes(), type=_Recent)
        if recent.cluster_id == api.machine.state.cluster.id:
            api.events.observations.extend(recent.observations)
            api.history.resume(recent.samples)
