"""Subscriptions: expired ones are removed in small steps."""

from wgmap.identifiers import PeerNumber
from wgmap_cluster.responder.shares import Quota
from wgmap_cluster.responder.subscriptions import COMPACTION_STEPS, Subscription, Subscriptions

CAPACITY = 10_000


class Watched(Subscriptions[int]):
    """Counts how many subscriptions are checked for expiry."""

    checked = 0

    def _is_current(self, subscription: Subscription[int]) -> bool:
        self.checked += 1
        return super()._is_current(subscription)


def test_a_renewal_costs_a_few_expiry_checks_and_expired_subscriptions_are_removed() -> None:
    subscriptions = Watched(Quota(CAPACITY, share=1), CAPACITY)
    for number in range(1, 501):
        subscriptions.add(number, PeerNumber(1), 0.0, 100.0)
    worst = longest = 0
    for step in range(1, 60):
        for number in range(1, 501):
            before = subscriptions.checked
            subscriptions.add(number, PeerNumber(1), float(step), 100.0 + step)
            worst = max(worst, subscriptions.checked - before)
            longest = max(longest, len(subscriptions._age_queue))  # the queue must stay bounded
    assert len(subscriptions) == 500
    assert 0 < worst <= COMPACTION_STEPS
    assert longest < 3 * 500


def test_expired_subscriptions_at_the_end_of_the_age_queue_are_removed_too() -> None:
    subscriptions = Watched(Quota(CAPACITY, share=1), CAPACITY)
    busy = 999
    for number in range(1, 401):
        subscriptions.add(number, PeerNumber(1), 0.0, 1e9)
    longest = 0
    for step in range(5000):  # renew one subscription repeatedly, behind many others
        subscriptions.add(busy, PeerNumber(1), float(step), 1e6 + step)
        longest = max(longest, len(subscriptions._age_queue))
    assert longest < 3 * 400
    assert subscriptions.get(1, PeerNumber(1), 10.0) is not None
    assert subscriptions.subscribers(busy, 10.0) == [1]
