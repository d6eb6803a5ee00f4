"""What the service has its runner do, in order."""

from collections.abc import Collection
from typing import NamedTuple, TypeAlias

from msgspec import Struct

from wgmap.addresses import IPAddress
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.stream.messages import Source, ToReplica


class RefusedError(Exception):
    """A datagram is not served; ``reason`` is the counter's name."""

    def __init__(self, reason: str, detail: str = "") -> None:
        self.reason, self.detail = reason, detail
        super().__init__(f"{reason}: {detail}")


class Send(Struct, frozen=True):
    """Send a datagram from port 4342."""

    destination: Source
    datagram: bytes


class Requeue(NamedTuple):
    """Serve a datagram in its turn: what it waited for came, and may be built upon until a time."""

    data: bytes
    source: Source
    deadline: float


class AwaitDump(NamedTuple):
    """See whether a peer's control tunnel comes from there; then serve this register again."""

    data: bytes
    source: Source
    peer: Peer
    asked: Collection[IPAddress]


# A message goes to the replica, or is left out where that does not listen.
Action: TypeAlias = Send | Requeue | AwaitDump | ToReplica
