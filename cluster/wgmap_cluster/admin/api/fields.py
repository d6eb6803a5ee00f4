"""Field types and conversions that several resources share."""

import base64
from collections.abc import Iterable
from typing import Annotated, TypeAlias

from pydantic import Field

from wgmap.addresses import IPNetwork, prefix_from_bytes, prefix_to_bytes
from wgmap.config import NetworkField
from wgmap.errors import UnavailableError
from wgmap_cluster.state.commands import Reason
from wgmap_cluster.state.prefixes import MAX_PREFIXES
from wgmap_cluster.state.state import State

Number: TypeAlias = Annotated[int, Field(ge=0, lt=1 << 63)]  # of a row or a sample
# Paths and queries are text, so this type converts strings. JSON bodies use InstanceField.
InstanceNumber: TypeAlias = Annotated[int, Field(ge=0, lt=1 << 32, description="A virtual network")]
InstanceField: TypeAlias = Annotated[int, Field(strict=True, ge=0, lt=1 << 32)]
Prefixes: TypeAlias = Annotated[tuple[NetworkField, ...], Field(max_length=MAX_PREFIXES)]


def pack_prefixes(networks: Iterable[IPNetwork]) -> tuple[bytes, ...]:
    """Convert prefixes to the bytes that rows and commands hold."""
    return tuple(map(prefix_to_bytes, networks))


def format_prefixes(prefixes: Iterable[bytes]) -> list[str]:
    """Convert the prefixes of a row to CIDR notation."""
    return [str(prefix_from_bytes(prefix)) for prefix in prefixes]


def format_key(key: bytes) -> str | None:
    """Return a public key in base64, as WireGuard writes it, or None for an empty key."""
    return base64.b64encode(key).decode() if key else None


def peer_name(state: State, number: int) -> str:
    """Return the name of the peer that a row refers to.

    Raises UnavailableError if the peer is missing, which happens only during a restore.
    """
    if number not in state.peers:
        raise UnavailableError(Reason.RESTORING)
    return state.peers[number].name
