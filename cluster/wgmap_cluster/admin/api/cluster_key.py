"""The cluster's public key, for invitations."""

import asyncio
from contextlib import suppress

from wgmap.errors import ChangedError, UnavailableError
from wgmap.protocol.cluster_key import ClusterKey
from wgmap_cluster.admin.api.executor import Execute, require_complete
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.state.cluster_keys import usable_key
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.key_rotation import due_rotation

MAX_ATTEMPTS = 50
RETRY_S = 0.1


async def current_key(machine: Machine, log: OperatorsLog, execute: Execute) -> ClusterKey:
    """Return the cluster's public key for an invitation. Raises UnavailableError.

    No removed server may know the key, or it could answer the invited host. Just after the
    cluster's start or a server's removal there is no such key, so this function rotates the key
    without waiting for the leader.
    """
    for attempt in range(MAX_ATTEMPTS):
        require_complete(machine.state)
        if key := usable_key(machine.state):
            return ClusterKey(key.number, key.public)
        if command := due_rotation(machine.state, log.status().others):
            with suppress(ChangedError):
                await execute(command)
        if command is None or attempt:
            await asyncio.sleep(RETRY_S)
    raise UnavailableError(
        "a server is still being removed, so the cluster's key is not yet replaced;"
        " see `wgmap status`, and try again"
    )
