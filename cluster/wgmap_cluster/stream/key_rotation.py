"""Makes the cluster's first key, and the successor of a key that a former server knows."""

import secrets
from collections.abc import Iterable

from wgmap.protocol.cluster_key import KEY_BYTES, ClusterKey, Link
from wgmap_cluster.state.commands import RotateKey
from wgmap_cluster.state.signing_keys import due_number, server_keys
from wgmap_cluster.state.state import State


def due_rotation(state: State, others: Iterable[str]) -> RotateKey | None:
    """Return the command with the next key, or None if none is needed or it is too early.

    It is too early while one of ``LogStatus.others`` is no longer in the table of servers, because
    that server would receive the command.
    """
    number = due_number(state)
    if not number or not state.cluster.id or state.cluster.restoring:
        return None
    if any(name not in state.servers for name in others):
        return None
    secret = secrets.token_bytes(KEY_BYTES)
    key = ClusterKey.of(number, secret)
    last = state.last_signing_key()
    return RotateKey(
        number=number,
        public=key.public,
        signature=Link.make(last.secret, key).signature if last else b"",
        secret=secret,
        predecessor=last.public if last else b"",
        servers=server_keys(state),
    )
