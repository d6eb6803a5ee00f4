"""The outputs of ``service.Service``, which ``runner.Responder`` executes in order."""

from collections.abc import Collection
from typing import NamedTuple, TypeAlias

from msgspec import Struct

from wgmap.addresses import IPAddress
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.stream.messages import Source, ToReplica


class RefusedError(Exception):
    """A datagram is dropped, and counted as ``rejected.<reason>``."""

    def __init__(self, reason: str, detail: str = "") -> None:
        self.reason = reason
        self.detail = detail
        super().__init__(f"{reason}: {detail}")


class Send(Struct, frozen=True):
    """Send a datagram from the LISP control port (4342)."""

    destination: Source
    datagram: bytes


class Requeue(NamedTuple):
    """Put a datagram back into the backlog, because its read barrier or device dump has finished.

    The result of that barrier or dump may be relied on until ``deadline``.
    """

    data: bytes
    source: Source
    deadline: float


class AwaitDump(NamedTuple):
    """Dump the control interface, and then requeue a Map-Register.

    The dump shows whether the peer's control tunnel comes from one of ``addresses``, the locators
    that the peer wants to register.
    """

    data: bytes
    source: Source
    peer: Peer
    addresses: Collection[IPAddress]


# A ToReplica message is sent to the replica. It is dropped if the link is down or full.
Action: TypeAlias = Send | Requeue | AwaitDump | ToReplica
