"""The policy jobs (parse, explain, compare), and the child process that runs them.

Tenants write their own policies, and one can be made to take much time or memory. So this work runs
outside the admin process, where it can be limited.

A *fork server* has loaded this module, and forks a child for each job. The child reads the job from
stdin, sets its own CPU and memory limits, and writes a ``JobResult``. Each message follows its
length. A policy is passed as the bytes of ``Document.encode``.
"""

import gc
import os
import resource
import signal
import sys
from time import process_time
from typing import NamedTuple, Self, TypeAlias

import msgspec
from msgspec import Struct
from typing_extensions import TypedDict

from wgmap.addresses import prefix_to_bytes
from wgmap.errors import ConfigError
from wgmap.identifiers import PackedPrefix
from wgmap.internet import DEFAULT_ROUTES
from wgmap.protocol.grants import Service
from wgmap_cluster.policy import file
from wgmap_cluster.policy.access import Access, Flow, Party
from wgmap_cluster.policy.ends import PeerEnd
from wgmap_cluster.policy.explain import Explanation, explain
from wgmap_cluster.policy.rules import OWN, Document
from wgmap_cluster.state.peer_spec import PeerSpec

AT_A_LIMIT = 12  # an exit code
LENGTH_BYTES = 4


class Allowance(NamedTuple):
    """The CPU time limit, memory limit and nice value of one job."""

    cpu_time_s: float
    memory_bytes: int
    nice: int = 0  # added to that of the admin process


class JobResult(Struct):
    """The encoded result of a job, or the text of its ConfigError."""

    result: bytes = b""
    error: str = ""
    used_s: float = 0.0  # CPU time


class Subject(NamedTuple):
    """A connection's source or destination, with only the peer's settings that ACL rules test.

    It replaces a ``PeerEnd``, so that no secret reaches the child process.
    """

    name: str
    prefixes: tuple[PackedPrefix, ...]
    tags: tuple[str, ...]
    is_exit: bool
    address: PackedPrefix

    @classmethod
    def of(cls, end: PeerEnd) -> Self:
        """Reduce a connection's source or destination to the settings that ACL rules test."""
        return cls(end.name, end.spec.prefixes, end.spec.tags, end.spec.is_exit, end.address)

    def end(self) -> PeerEnd:
        """Convert this back to a ``PeerEnd``: a connection's source or destination for the ACL."""
        spec = PeerSpec(self.prefixes, tags=self.tags, is_exit=self.is_exit)
        return PeerEnd(self.name, spec, self.address)


class LossView(TypedDict):
    """A pair of peers in contact, whose source loses some grants towards the destination."""

    source: str
    destination: str
    loses: list[str]  # grants that are no longer given in full
    keeps: list[str]  # all grants after the change


class Compared(NamedTuple):
    """The result of a comparison: the first pairs that lose access, and their total number."""

    listed: list[LossView]
    total: int
    names: set[str]  # of the peers in all those pairs


class Parse(Struct, tag=True):
    """Parse, index and test a policy file."""

    text: str
    limits: file.Limits

    def run(self) -> bytes:
        """Return the encoded policy. Raises ConfigError."""
        return file.parse(self.text, self.limits).document.encode()


class Explain(Struct, tag=True):
    """The job that finds the ACL rules that allow a connection, or the closest matches."""

    policy: bytes
    source: Subject
    destination: Subject
    service: Service | None

    def run(self) -> Explanation:
        """Return the rules that allow the connection, or the closest matches."""
        return explain(
            _access(self.policy), self.source.end(), self.destination.end(), self.service
        )


class Compare(Struct, tag=True):
    """The job that finds the access that pairs of peers lose by a new policy or by new tags."""

    old: bytes | None  # None if there is no policy so far
    new: bytes
    pairs: list[tuple[Subject, Subject]]
    max_listed: int
    max_grants: int  # After these, no further loss is listed.
    new_tags: dict[str, tuple[str, ...]]  # by the names of the peers whose tags change

    def run(self) -> Compared:
        """Return the pairs that lose access, with the grants that each loses and keeps."""
        old = None if self.old is None else _access(self.old)
        new = _access(self.new)
        listed: list[LossView] = []
        count = 0
        grants = 0
        names: set[str] = set()
        for source, destination in (*self.pairs, *(pair[::-1] for pair in self.pairs)):
            specs = source.end().spec, destination.end().spec
            parties = new.party(self._new_spec(source)), new.party(self._new_spec(destination))
            kept = new.flows(*parties)
            had = _all_flows(*parties) if old is None else old.flows(*map(old.party, specs))
            lost = [flow for flow in set(had) - set(kept) if not _is_kept(flow, kept)]
            if lost:
                count += 1
                names.update((source.name, destination.name))
            if lost and len(listed) < self.max_listed and grants < self.max_grants:
                grants += len(lost) + len(kept)
                loss: LossView = {
                    "source": source.name,
                    "destination": destination.name,
                    "loses": list(map(str, sorted(lost))),
                    "keeps": list(map(str, kept)),
                }
                listed.append(loss)
        return Compared(listed, count, names)

    def _new_spec(self, subject: Subject) -> PeerSpec:
        tags = self.new_tags.get(subject.name, subject.tags)
        return subject._replace(tags=tags).end().spec


Job: TypeAlias = Parse | Explain | Compare
_JOBS = msgspec.msgpack.Decoder(tuple[Job, Allowance])


def _access(policy: bytes) -> Access:
    return Access(Document.decode(policy).rule_set)


def _all_flows(source: Party, destination: Party) -> tuple[Flow, ...]:
    """Return the traffic that one peer may send to another if there is no policy: all of it."""
    internet = tuple(map(prefix_to_bytes, DEFAULT_ROUTES)) if destination.profile.is_exit else ()
    return tuple(
        Flow(Service(), start, end)
        for start in (OWN, *source.profile.networks)
        for end in (OWN, *destination.profile.networks, *internet)
        if not (start and end) or len(start) == len(end)
    )


def _is_kept(flow: Flow, kept: tuple[Flow, ...]) -> bool:
    """Return whether the ``kept`` flows together cover the whole port range of ``flow``."""
    low = flow.service.low
    for other in sorted(kept, key=lambda other: other.service.low):
        if other.covers(flow._replace(service=flow.service._replace(low=low, high=low))):
            low = other.service.high + 1
            if low > flow.service.high:
                return True
    return False


def answer(job: Job) -> JobResult:
    """Run a job in this process."""
    try:
        return JobResult(result=msgspec.msgpack.encode(job.run()))
    except ConfigError as error:
        return JobResult(error=str(error))


def frame(message: object) -> bytes:
    """Encode a job with its allowance, or a result, and put its length in front."""
    data = msgspec.msgpack.encode(message)
    return len(data).to_bytes(LENGTH_BYTES) + data


def _serve_one() -> int:
    """Run the next job on the standard input within its allowance; return an exit code."""
    length = int.from_bytes(sys.stdin.buffer.read(LENGTH_BYTES))
    try:
        job, allowance = _JOBS.decode(sys.stdin.buffer.read(length))
    except msgspec.DecodeError:  # The admin process has gone.
        return 1
    os.nice(allowance.nice)
    resource.setrlimit(resource.RLIMIT_DATA, (allowance.memory_bytes, allowance.memory_bytes))
    # The signal of this timer has no handler, so it ends the process even inside a C function.
    signal.setitimer(signal.ITIMER_PROF, allowance.cpu_time_s)
    try:
        result = answer(job)
        result.used_s = process_time()
        data = frame(result)
    except MemoryError:
        os._exit(AT_A_LIMIT)  # To return would need memory.
    signal.setitimer(signal.ITIMER_PROF, 0)
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()
    return 0


def main() -> None:
    """Fork a child for each job, and end as the first child does that fails."""
    # If the admin process is killed, either pipe can break. That is worth no traceback.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    gc.freeze()  # A collection in a child would copy every page.
    code = 0
    while not code:
        if not (child := os.fork()):
            os._exit(_serve_one())
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    os._exit(AT_A_LIMIT if code == -signal.SIGPROF else abs(code))


if __name__ == "__main__":
    main()
