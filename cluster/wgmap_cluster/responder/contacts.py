"""Answers operators' questions about subscriptions: who was told about whom, and who holds whom."""

from collections.abc import Iterator
from itertools import islice

from wgmap.identifiers import PeerNumber
from wgmap_cluster.responder.notifier import Notifier
from wgmap_cluster.responder.receipts import Pair
from wgmap_cluster.responder.stream_consumer import SERVER_SET, StreamConsumer
from wgmap_cluster.responder.subscriptions import MAX_ROUND_S, Subscriptions
from wgmap_cluster.stream.messages import (
    MAX_CONTACTS,
    Contact,
    ContactsQuery,
    ContactsReply,
    PairsQuery,
    PairsReply,
)

MAX_PAIRS = 2048  # in one page for an operator; also the peers that are searched for it


def list_contacts(notifier: Notifier, query: ContactsQuery, now: float) -> ContactsReply:
    """List which agents were told about which peers within the longest TTL, newest first."""
    subscriptions = notifier.subscriptions
    limit = min(query.limit, MAX_CONTACTS)
    told_at = {
        (agent, subject): subscriptions.told_at(subject, agent)
        for subject, agent in _candidate_pairs(subscriptions, query, limit)
    }
    pairs = [pair for pair, at in told_at.items() if now - at <= MAX_ROUND_S]
    pairs.sort(key=told_at.__getitem__, reverse=True)
    awaited = notifier.receipts.awaited_pairs()
    contacts = (
        Contact(*pair, now - told_at[pair], _state(notifier, pair, told_at[pair], awaited))
        for pair in pairs[:limit]
    )
    return ContactsReply(query.number, tuple(contacts))


def _state(notifier: Notifier, pair: Pair, told_at: float, awaited: set[Pair]) -> str:
    """Return how the last message to an agent about a peer has fared, as in ``Contact.state``."""
    if pair in awaited or notifier.outboxes.is_in_flight(*pair):
        return "pending"
    if notifier.outboxes.is_parked(*pair) or notifier.receipts.has_timed_out(pair, told_at):
        return "timed_out"
    return "sent"


def _candidate_pairs(
    subscriptions: Subscriptions, query: ContactsQuery, limit: int
) -> Iterator[tuple[PeerNumber, PeerNumber]]:
    """Yield a bounded number of (peer, subscriber) pairs that may match a query.

    A peer may have thousands of subscribers and subscriptions. Only some of them are yielded, and
    all the recent ones.
    """
    peer = query.peer
    if not peer:
        yield from islice(subscriptions.recent(), limit)
    elif query.other:
        yield peer, query.other
        yield query.other, peer
    else:
        for agent in islice(subscriptions.agents_of(peer), MAX_CONTACTS):
            yield peer, agent
        for subject in islice(subscriptions.subjects_of(peer), MAX_CONTACTS):
            if subject != SERVER_SET:
                yield subject, peer
        yield from (pair for pair in subscriptions.recent() if peer in pair)


def list_pairs(
    consumer: StreamConsumer, subscriptions: Subscriptions, query: PairsQuery, now: float
) -> PairsReply:
    """Return the next page of a tenant's subscriptions, in the order of their pairs."""
    tables = consumer.tables
    pairs: list[tuple[PeerNumber, PeerNumber]] = []
    first_subject, _ = query.after
    subjects = list(islice(tables.peer_numbers(after=first_subject - 1), MAX_PAIRS))
    for subject in subjects:
        if tables.peers[subject].tenant != query.tenant:
            continue
        agents = sorted(subscriptions.running_agents_of(subject, now))
        pairs += [(subject, agent) for agent in agents if (subject, agent) > query.after]
        if len(pairs) >= MAX_PAIRS:
            return PairsReply(query.number, tuple(pairs[:MAX_PAIRS]), pairs[MAX_PAIRS - 1])
    after = (subjects[-1] + 1, 0) if len(subjects) == MAX_PAIRS else None
    return PairsReply(query.number, tuple(pairs), after)
