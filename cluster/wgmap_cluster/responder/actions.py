"""The outputs of ``service.Service``, which ``runner.Responder`` executes in order."""

from typing import NamedTuple, TypeAlias

from msgspec import Struct

from wgmap_cluster.stream.messages import Source, ToReplica

PROPOSAL_TIMEOUT_S = 2.0  # The replica's own timeout is shorter, unless disks are slow.
UNAWAITED = 0  # the number of a proposal whose result is ignored


class RejectedError(Exception):
    """Raised to drop a datagram, which is counted as ``rejected.<reason>``."""

    def __init__(self, reason: str, detail: str = "") -> None:
        self.reason = reason
        self.detail = detail
        super().__init__(f"{reason}: {detail}")


class Send(Struct, frozen=True):
    """Send a message from the LISP control port (4342), in the datagrams of ``Service.split``."""

    destination: Source
    datagram: bytes


class Requeue(NamedTuple):
    """Queue a lookup to be served again, now that the tables are confirmed to be current.

    That confirmation, a read barrier, may be relied on until ``deadline``.
    """

    data: bytes
    source: Source
    deadline: float


# A ToReplica message is sent to the replica. It is dropped if the link is down or full.
Action: TypeAlias = Send | Requeue | ToReplica
