"""Map-Registers: checked and answered from the tables; what changes them is proposed to the log.

An unchanged registration is answered while the lease is valid, and the peer counts as seen; without
a lease it is not, and the agent asks another server. A changed one is answered when the tables have
the change. One register of each peer is committed at a time, and the newest of the others waits.
"""

from collections import Counter
from collections.abc import Hashable, Iterator
from itertools import islice

from msgspec import Struct, structs

from wgmap.addresses import IPAddress, prefix_from_bytes
from wgmap.lisp.auth import sign_like
from wgmap.lisp.codec import map_notify_header
from wgmap.lisp.messages import Eid, Record
from wgmap.lisp.records import encode_record
from wgmap.lisp.sync_token import CLONED, SyncToken
from wgmap.metrics.histogram import Histogram
from wgmap.wg.device import DeviceError
from wgmap_cluster.interfaces.outer import LAST_S, RECENT_S, Unprotected
from wgmap_cluster.rate_limit import Limit
from wgmap_cluster.responder.actions import Action, AwaitDump, RefusedError, Send
from wgmap_cluster.responder.admission import (
    WITHDRAWS,
    Admitted,
    admit,
    read,
    refusal,
    unproven,
)
from wgmap_cluster.responder.follower import Follower
from wgmap_cluster.responder.records import record_bytes
from wgmap_cluster.responder.repetitions import Answered, Repetitions
from wgmap_cluster.state.commands import MAX_BATCH, Register, Seen
from wgmap_cluster.state.registration import Taken, classify, is_in_force
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.stream.messages import Cloned, Ended, Propose, Source

MAX_IN_FLIGHT = 4096  # peers whose register is being committed; more: dropped and counted
TIMEOUT_S = 2.0  # for the end of a proposal: the replica gives up before
SEEN_EVERY_S = 5.0


class Job(Struct, frozen=True):
    """A registration that is to be committed."""

    admitted: Admitted
    source: Source
    at: float  # when that was found


class Registrations:
    """Decides on the registrations of enrolled peers."""

    def __init__(self, follower: Follower, tunnels: Unprotected, counters: Counter[str]) -> None:
        self._follower, self._tunnels, self._counters = follower, tunnels, counters
        self._repetitions = Repetitions()
        self._current: dict[Hashable, Job] = {}  # by lane, see _lane: registrations being committed
        self._next: dict[Hashable, Job] = {}  # that wait for these
        self._clones = Limit(1 / 60, 2)  # reports of each peer: the audit trail has room for others
        self._number = 0  # of the last proposal
        self._proposed: dict[int, tuple[float, Seen | Hashable]] = {}  # when, and of which lane
        self._seen: dict[int, None] = {}  # peers that repeated their register: proposed together
        self._seen_due = 0.0
        self.took = Histogram()  # from a change's proposal to the answer

    def __len__(self) -> int:
        return len(self._current)

    def serve(
        self, peer: Peer, data: bytes, source: Source, now: float, *, looked: bool
    ) -> Iterator[Action]:
        """Serve a registration; ``looked``: the control interface was polled for it (AwaitDump).

        Raises RefusedError and CodecError.
        """
        state = self._follower.tables
        outer = self._outer(peer, LAST_S)
        known = self._repetitions.find(state, peer, data)
        if known is not None and known.outer == outer:
            yield from self._unchanged(peer, source, known, Taken.UNCHANGED, now)
            return
        message = read(peer, data)
        asked = unproven(peer, message)
        if asked and not looked and self._outer(peer, RECENT_S) not in asked:
            yield AwaitDump(data, source, peer, asked)
            return
        admitted = admit(state, peer, message, outer)
        command = admitted.command
        is_cloned = message.xtr is not None and SyncToken.of(message.xtr).since == CLONED
        if is_cloned and self._clones.allows(peer.number, now):
            addresses = (at.address for offer in command.offers for at in offer.locators)
            yield Cloned(peer.number, next(addresses, b""))
        taken = classify(state, peer, command)
        if taken is Taken.APPLIED or (
            taken is Taken.UNCHANGED and not is_in_force(state, peer, command)
        ):
            yield from self._change(Job(admitted, source, now))
            return
        answered = Answered(self._answer(admitted, taken), outer, admitted.dropped)
        yield from self._unchanged(peer, source, answered, taken, now)
        # The owner of a withdrawn prefix shows only in mappings that are there.
        withdraws = any(offer.ttl_minutes == WITHDRAWS for offer in command.offers)
        if taken is Taken.UNCHANGED and not withdraws and not peer.lisp_key:
            self._repetitions.keep(state, peer, data, answered)

    def _outer(self, peer: Peer, max_age_s: float) -> IPAddress | None:
        try:
            return self._tunnels.outer(peer, max_age_s)
        except DeviceError as error:
            raise RefusedError("tunnel_unknown", str(error)) from error

    def _unchanged(
        self, peer: Peer, source: Source, answered: Answered, taken: Taken, now: float
    ) -> Iterator[Action]:
        """Answer what costs no entry of the log."""
        self._counters["registration.endpoints_rejected"] += answered.dropped
        if not self._follower.is_authoritative(now):
            raise RefusedError("registration_no_lease", peer.name)
        self._counters[f"registration.{taken}"] += 1
        self._seen[peer.number] = None
        if answered.answer:
            yield Send(source, answered.answer)

    # ------------------------------------------------------------------------------- changes

    def _change(self, job: Job) -> Iterator[Action]:
        """Have a registration committed, after the present one of the same lane."""
        admitted, lane = job.admitted, _lane(job.admitted)
        name, current = admitted.peer.name, self._current.get(lane)
        if not self._follower.is_attached:
            raise RefusedError("registration_no_replica", name)
        if current is None:
            if len(self._current) >= MAX_IN_FLIGHT:
                raise RefusedError("register_overload", name)
            self._counters["registration.endpoints_rejected"] += admitted.dropped
            self._current[lane] = job
            yield self._propose(lane, admitted.command, job.at)
            return
        self._counters["registration.coalesced"] += 1
        waiting = self._next.get(lane)
        if admitted.command == current.admitted.command:
            self._current[lane] = job
        elif (
            waiting is None
            or admitted.peer.lisp_key
            or admitted.message.nonce >= waiting.admitted.message.nonce
        ):
            self._next[lane] = job

    def _propose(self, what: Seen | Hashable, command: Register | Seen, now: float) -> Propose:
        self._number += 1
        self._proposed[self._number] = now, what
        return Propose(self._number, command)

    def ended(self, end: Ended, now: float) -> Iterator[Action]:
        """Answer the registration that was committed, and propose the one after it."""
        _, what = self._proposed.pop(end.number, (0.0, None))
        if isinstance(what, Seen):
            if not end.applied:
                self._seen |= dict.fromkeys(what.peers)
            return
        job, waiting = self._current.pop(what, None), self._next.pop(what, None)
        if job is None:
            return
        if end.applied and self._follower.is_whole:
            self._counters["registration.committed"] += 1
            self.took.observe(now - job.at)
            state, admitted = self._follower.tables, job.admitted
            answer = self._answer(admitted, classify(state, admitted.peer, admitted.command))
            if answer:
                yield Send(job.source, answer)
        elif end.refused is not None:
            self._counters[f"rejected.{refusal(end.refused)}"] += 1
        else:
            self._counters["registration.not_committed"] += 1
        if waiting is not None:
            yield from self._change(structs.replace(waiting, at=now))

    # -------------------------------------------------------------------------------- answers

    def _answer(self, admitted: Admitted, taken: Taken) -> bytes:
        """Return the Map-Notify for a registration (RFC 9301, section 5.7); b"": it asks for none.

        It carries what is in force after the registration: its nonce, or the stored one where that
        was newer, the accepted records with their versions, and with TTL 0 what was withdrawn. It
        is authenticated as the registration is.
        """
        message, peer = admitted.message, admitted.peer
        if not message.want_notify:
            return b""
        nonce = message.nonce
        if taken is Taken.OUTDATED:
            nonce = self._follower.tables.registrations[peer.number].nonce
        records = list(self._records(admitted, taken))
        xtr = message.xtr.xtr_id + message.xtr.site_id if message.xtr else b""
        header = map_notify_header(nonce, len(records), identified=bool(xtr))
        datagram = b"".join((header, *records, xtr))
        key = peer.lisp_key
        return sign_like(datagram, message.authentication, key) if key else datagram

    def _records(self, admitted: Admitted, taken: Taken) -> Iterator[bytes]:
        state, command = self._follower.tables, admitted.command
        network = state.instances.get(command.instance)
        early = network is None or network.early_packets
        held = state.held.get(admitted.peer.number, {})
        offered = [(command.instance, offer.prefix) for offer in command.offers]
        for instance, prefix in sorted(held) if taken is Taken.OUTDATED else offered:
            if (mapping := held.get((instance, prefix))) is None:
                eid = Eid(prefix_from_bytes(prefix), instance)
                yield encode_record(Record(eid, ttl_minutes=0))
            elif mapping.data_key:
                yield record_bytes(mapping, early=early)
            else:  # a plain LISP client knows neither versions nor early packets
                yield record_bytes(structs.replace(mapping, version=0))

    # ----------------------------------------------------------------------------------- time

    def tick(self, now: float) -> Iterator[Action]:
        """Forget what did not end in time, and propose to note the peers that were seen."""
        while self._proposed:
            number, (at, _) = next(iter(self._proposed.items()))
            if at + TIMEOUT_S > now:
                break
            yield from self.ended(Ended(number, applied=False), now)
        if self._seen and self._follower.is_attached and now >= self._seen_due:
            self._seen_due = now + SEEN_EVERY_S
            peers, self._seen = iter(self._seen), {}
            while batch := tuple(islice(peers, MAX_BATCH)):
                seen = Seen(batch)
                yield self._propose(seen, seen, now)

    def next_due(self) -> float | None:
        """Return when tick() has something to do."""
        times = [at + TIMEOUT_S for at, _ in islice(self._proposed.values(), 1)]
        if self._seen and self._follower.is_attached:
            times.append(self._seen_due)
        return min(times, default=None)

    def detached(self) -> None:
        """Forget what was proposed: the replica is gone."""
        self._counters["registration.not_committed"] += len(self._current)
        self._current.clear()
        self._next.clear()
        for _, what in self._proposed.values():
            if isinstance(what, Seen):
                self._seen |= dict.fromkeys(what.peers)
        self._proposed.clear()


def _lane(admitted: Admitted) -> Hashable:
    """Give one lane to an agent, and one to each set of prefixes of a plain LISP client."""
    if not admitted.peer.lisp_key:
        return admitted.peer.number
    return admitted.peer.number, tuple(offer.prefix for offer in admitted.command.offers)
