"""Keeps the local events and the charts' samples across a restart of the admin process."""

from contextlib import suppress
from pathlib import Path

import msgspec

from wgmap_cluster.admin.api.events import Observation
from wgmap_cluster.admin.api.history import Sample
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.runtime import state_dir

FILE = "recent.json"  # in the state directory


class _Recent(msgspec.Struct):
    cluster_id: bytes
    observations: list[Observation]
    samples: list[Sample]


def save(api: AdminApi, directory: Path) -> None:
    """Save the local events and samples. A failure is logged, and leaves a gap in the charts."""
    cluster_id = api.machine.state.cluster.id
    recent = _Recent(cluster_id, list(api.events.observations), api.history.list_samples())
    state_dir.write(directory / FILE, msgspec.json.encode(recent).decode(), durable=False)


def load(api: AdminApi, directory: Path) -> None:
    """Load the local events and samples, if the file is intact and of this cluster."""
    with suppress(OSError, msgspec.DecodeError):
        recent = msgspec.json.decode((directory / FILE).read_bytes(), type=_Recent)
        if recent.cluster_id == api.machine.state.cluster.id:
            api.events.observations.extend(recent.observations)
            api.history.resume(recent.samples)
