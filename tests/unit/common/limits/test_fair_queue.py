"""The order in which a fair queue serves its senders, and the items that it evicts."""

from wgmap.limits.fair_queue import FairQueue


def filled(*words: str) -> FairQueue[tuple[str, ...]]:
    """Return a queue in which each word is an item, and its letters are the levels."""
    queue = FairQueue[tuple[str, ...]]()
    for word in words:
        queue.add(tuple(word))
    return queue


def test_a_network_with_many_sources_is_served_only_once_per_round() -> None:
    queue = filled("Aa1", "Aa2", "Ab1", "Ac1", "Ba1", "Ba2")
    taken = ["".join(queue.take()) for _ in range(len(queue))]
    assert taken == ["Aa1", "Ba1", "Ab1", "Ba2", "Ac1", "Aa2"]


def test_the_queue_ignores_duplicates_and_iterates_in_order_of_arrival() -> None:
    queue = filled("a1", "b1", "a2", "a1", "c1")
    queue.discard(("c", "1"))
    assert list(queue) == [("a", "1"), ("b", "1"), ("a", "2")]
    assert queue.count(("a",)) == 2


def test_eviction_picks_the_oldest_or_newest_item_of_the_longest_backlog() -> None:
    queue = filled("a1", "b1", "b2", "c1")
    assert queue.first_of_largest() == ("b", "1")
    assert queue.last_of_largest() == ("b", "2")


def test_exempt_items_do_not_count_when_choosing_the_sender_to_evict_from() -> None:
    assert filled("b1", "b2", "a1", "c1").first_of_largest({"b": 2}) == ("a", "1")
