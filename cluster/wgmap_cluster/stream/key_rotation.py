"""Generates the cluster's first key, and rotates a key that a removed server knows."""

import secrets
from collections.abc import Iterable

from wgmap.protocol.cluster_key import KEY_BYTES, ClusterKey, KeyLink
from wgmap_cluster.state.cluster_keys import due_number, server_keys
from wgmap_cluster.state.commands import RotateKey
from wgmap_cluster.state.state import State


def due_rotation(state: State, others: Iterable[str]) -> RotateKey | None:
    """Return the command that rotates the cluster's signing key, or None if none is due yet.

    The rotation waits while the log still replicates to a removed server (one of ``others``),
    because that server would receive the new private key.
    """
    number = due_number(state)
    if not number or not state.cluster.id or state.cluster.restoring:
        return None
    if any(name not in state.servers for name in others):
        return None
    secret = secrets.token_bytes(KEY_BYTES)
    key = ClusterKey.of(number, secret)
    last = state.last_cluster_key()
    return RotateKey(
        number=number,
        public=key.public,
        signature=KeyLink.make(last.secret, key).signature if last else b"",
        secret=secret,
        predecessor=last.public if last else b"",
        servers=server_keys(state),
    )
