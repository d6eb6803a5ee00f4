"""Answers an agent's check (``wgmap.protocol.checks``).

A check gives an agent nothing that lookups would not: it gets a peer's stamp, and is subscribed to
that peer, only if it could have the peer's records now.
"""

from collections import Counter
from contextlib import nullcontext

from wgmap.identifiers import PeerNumber
from wgmap.protocol import checks
from wgmap.protocol.checks import NO_STAMP, Check, CheckAnswer
from wgmap_cluster.responder.actions import Action, RejectedError, Send
from wgmap_cluster.responder.limits import Budget, check_cost
from wgmap_cluster.responder.notifier import Notifier
from wgmap_cluster.responder.registrations import Registrations
from wgmap_cluster.responder.stream_consumer import SERVER_SET, StreamConsumer
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.stream.messages import Source


class Checks:
    """Tells agents the stamps of their peers, subscribes them, and renews their registrations."""

    def __init__(
        self,
        consumer: StreamConsumer,
        notifier: Notifier,
        registrations: Registrations,
        counters: Counter[str],
        budget: Budget,
    ) -> None:
        self._consumer = consumer
        self._notifier = notifier
        self._registrations = registrations
        self._counters = counters
        self._budget = budget

    def serve(self, agent: Peer, data: bytes, source: Source, now: float) -> list[Action]:
        """Serve a check from an active peer. Raises RejectedError."""
        consumer = self._consumer
        check = self._parse_and_charge(agent, data, now)
        self._counters["check.received"] += 1
        if not consumer.is_authoritative(now):
            return [Send(source, checks.encode(CheckAnswer(check.nonce)))]
        has_policy = agent.tenant in consumer.tables.policies
        with self._budget.policy_time(agent, now) if has_policy else nullcontext():
            stamps, listed = self._find_stamps(agent, check, has_policy=has_policy)
        is_renewed = bool(check.registration) and self._registrations.renew(
            agent, check.registration
        )
        outboxes = self._notifier.outboxes
        incarnation = outboxes.incarnation_for(agent)
        servers = consumer.answers.servers_stamp()
        answer = CheckAnswer(check.nonce, incarnation, servers, stamps, is_renewed)
        actions: list[Action] = [Send(source, checks.encode(answer))]
        # The answer tells the agent our incarnation, so it needs no announcement.
        token = incarnation + check.token[len(incarnation) :]
        actions += self._notifier.on_check(
            agent, listed, token, now, is_last_page=check.is_last_page
        )
        if is_renewed:  # This repairs any notice that was lost.
            actions += outboxes.ask_for_report(agent, now)
        return actions

    def _parse_and_charge(self, agent: Peer, data: bytes, now: float) -> Check:
        # Checks that were admitted in the same batch may have exhausted the budget since.
        if self._budget.requests.debt_s(agent.number, now):
            raise RejectedError("limited")
        try:
            check = checks.decode_check(data)
        except ValueError as error:
            raise RejectedError("malformed") from error
        if not self._consumer.tables.supports_keys(agent):
            raise RejectedError("unexpected_type")
        self._budget.requests.charge(agent.number, now, check_cost(len(check.peers)))
        return check

    def _find_stamps(
        self, agent: Peer, check: Check, *, has_policy: bool
    ) -> tuple[tuple[bytes, ...], dict[PeerNumber, int]]:
        """Return the stamps of a check's peers, and its subjects with their verdicts' fingerprints.

        Raises RejectedError if a tenant's time slice ends. The check's repeat finds more cached.
        """
        answers = self._consumer.answers
        about = self._consumer.verdicts.about
        stamps = []
        listed = {SERVER_SET: 0}
        is_costly = False  # Then the time slice is checked before each further peer.
        for subject in map(self._consumer.tables.served_ids.get, check.peers):
            if is_costly:
                self._budget.check_time_slice()
            is_costly = has_policy  # Even a denial may take long to compute.
            stamp = NO_STAMP
            if subject is not None and subject is not agent and (verdict := about(subject, agent)):
                fingerprint = hash(verdict)
                records = answers.cached_records(subject.number, fingerprint)
                if records is None:
                    is_costly = True
                    records = answers.peer_records(subject.number, verdict)
                if stamp := records.stamp:
                    listed[subject.number] = fingerprint
            stamps.append(stamp)
        return tuple(stamps), listed
