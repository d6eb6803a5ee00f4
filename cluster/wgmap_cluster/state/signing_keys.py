"""Rules for the chain of the cluster's keys (``wgmap.protocol.cluster_key``; ADR 20).

The removal of a server retires the current key. The next key cannot come with the same command,
because the removed server may still receive that. ``stream.key_rotation`` proposes it afterwards.
"""

from msgspec.structs import replace

from wgmap_cluster.state.commands import Applied, Reason, RefusedError, RotateKey
from wgmap_cluster.state.rows import SigningKey
from wgmap_cluster.state.state import State


def usable_key(state: State) -> SigningKey | None:
    """Return the current key, or None while there is none that only current servers know."""
    return None if due_number(state) else state.last_signing_key()


def due_number(state: State) -> int:
    """Return the number of the key that must be made now, or 0 if the current key is good."""
    last = state.last_signing_key()
    return 1 if last is None else last.successor


def server_keys(state: State) -> tuple[bytes, ...]:
    """Return the servers' control keys in ascending order, which identify the set of servers."""
    return tuple(sorted(server.control_key for server in state.servers.values()))


def retire(state: State) -> tuple[SigningKey, ...]:
    """Return the rows that retire the current key. Every rule that removes a server needs them."""
    key = usable_key(state)
    return () if key is None else (replace(key, successor=key.number + 1),)


def rotate(state: State, command: RotateKey) -> Applied:
    """Append a key to the chain, and erase its predecessor's private key."""
    if command.number != due_number(state):
        return Applied(subjects=0)  # Another proposal was first.
    last = state.last_signing_key()
    if command.predecessor != (last.public if last else b""):  # A restore has replaced the chain.
        raise RefusedError(Reason.CHANGED, "the cluster's key")
    if command.servers != server_keys(state):  # A server that has left since may have the command.
        raise RefusedError(Reason.CHANGED, "the set of servers")
    new = SigningKey(command.number, command.public, command.signature, command.secret)
    return Applied((new,) if last is None else (replace(last, secret=b""), new))
