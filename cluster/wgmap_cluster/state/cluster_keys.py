"""Rules for the chain of the cluster's keys (``wgmap.protocol.cluster_key``; ADR 20).

The removal of a server retires the current key. The next key cannot come with the same command,
because the removed server may still receive that. ``stream.key_rotation`` proposes it afterwards.
"""

from msgspec.structs import replace

from wgmap_cluster.state.commands import Applied, Reason, RefusedError, RotateKey
from wgmap_cluster.state.rows import SigningKey
from wgmap_cluster.state.state import State


def usable_key(state: State) -> SigningKey | None:
    """Return the cluster's signing key, or None if it has none or a removed server knows it."""
    return None if due_number(state) else state.last_cluster_key()


def due_number(state: State) -> int:
    """Return the number of the next cluster key if a rotation is due, or else 0."""
    last = state.last_cluster_key()
    return 1 if last is None else last.successor


def server_keys(state: State) -> tuple[bytes, ...]:
    """Return the servers' control keys in ascending order, which identify the set of servers."""
    return tuple(sorted(server.control_key for server in state.servers.values()))


def retire(state: State) -> tuple[SigningKey, ...]:
    """Return the rows that mark the cluster's signing key for rotation when a server is removed."""
    key = usable_key(state)
    return () if key is None else (replace(key, successor=key.number + 1),)


def rotate(state: State, command: RotateKey) -> Applied:
    """Append a new cluster key to the chain, and erase its predecessor's private key."""
    if command.number != due_number(state):
        return Applied(subjects=0)  # Another proposal was first.
    last = state.last_cluster_key()
    if command.predecessor != (last.public if last else b""):  # A restore has replaced the chain.
        raise RefusedError(Reason.CHANGED, "the cluster's key")
    if command.servers != server_keys(state):  # A server that has left since may have the command.
        raise RefusedError(Reason.CHANGED, "the set of servers")
    new = SigningKey(command.number, command.public, command.signature, command.secret)
    return Applied((new,) if last is None else (replace(last, secret=b""), new))
