"""The order in which a fair queue serves its senders, and the items that it gives up."""

from wgmap.limits.fair_queue import FairQueue


def filled(*words: str) -> FairQueue[tuple[str, ...]]:
    """Return a queue in which each word is an item, and its letters are the levels."""
    queue = FairQueue[tuple[str, ...]]()
    for word in words:
        queue.add(tuple(word))
    return queue


def test_a_network_with_many_sources_gets_one_turn_in_each_round() -> None:
    queue = filled("Aa1", "Aa2", "Ab1", "Ac1", "Ba1", "Ba2")
    taken = ["".join(queue.take()) for _ in range(len(queue))]
    assert taken == ["Aa1", "Ba1", "Ab1", "Ba2", "Ac1", "Aa2"]


def test_each_item_is_held_once_in_the_order_of_arrival() -> None:
    queue = filled("a1", "b1", "a2", "a1", "c1")
    queue.discard(("c", "1"))
    assert list(queue) == [("a", "1"), ("b", "1"), ("a", "2")]
    assert queue.count(("a",)) == 2


def test_the_largest_sender_gives_up_its_first_or_last_item() -> None:
    queue = filled("a1", "b1", "b2", "c1")
    assert queue.first_of_largest() == ("b", "1")
    assert queue.last_of_largest() == ("b", "2")


def test_exempt_items_do_not_make_a_sender_the_largest() -> None:
    assert filled("b1", "b2", "a1", "c1").first_of_largest({"b": 2}) == ("a", "1")
