"""A fair queue: hierarchical round robin between senders, and eviction from the longest backlog.

An item is a tuple that begins with its sender, from the general to the particular, such as
``(network, source, destination)``. The networks are served in round robin, and so are the sources
within each network. So a machine that spoofs sources gains nothing at the cost of another network.
"""

from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Generic, TypeVar, cast

Item = TypeVar("Item", bound=tuple[Hashable, ...])
_COUNT = attrgetter("count")  # A flood causes searches, which a lambda would slow down.


@dataclass(slots=True)
class _Node:
    key: Hashable = None
    count: int = 0  # of the items that begin with the path to this node
    children: dict[Hashable, "_Node"] = field(default_factory=dict)  # in round-robin order


class FairQueue(Generic[Item]):
    """A set of equally long tuples, dequeued in round robin. It iterates in order of arrival."""

    def __init__(self) -> None:
        self._root = _Node()
        self._items: dict[Item, None] = {}  # an ordered set

    def __len__(self) -> int:
        return len(self._items)

    def __contains__(self, item: Item) -> bool:
        return item in self._items

    def __iter__(self) -> Iterator[Item]:
        return iter(self._items)

    def count(self, beginning: tuple[Hashable, ...]) -> int:
        """Return how many queued items start with ``beginning``, which may be a whole item."""
        node = self._root
        for key in beginning:
            if key not in node.children:
                return 0
            node = node.children[key]
        return node.count

    def add(self, item: Item) -> bool:
        """Enqueue an item behind the others of its sender, and return whether it is new."""
        if item in self._items:
            return False
        self._items[item] = None
        node = self._root
        node.count += 1
        for key in item:
            node = node.children.setdefault(key, _Node(key))
            node.count += 1
        return True

    def discard(self, item: Item) -> None:
        """Remove an item, if it is there."""
        if item not in self._items:
            return
        del self._items[item]
        node = self._root
        node.count -= 1
        for key in item:
            child = node.children[key]
            child.count -= 1
            if not child.count:
                del node.children[key]
            node = child

    def take(self) -> Item:
        """Dequeue the oldest item of the next sender in turn. The queue must not be empty."""
        path = []
        node = self._root
        while node.children:
            key = next(iter(node.children))
            node.children[key] = node.children.pop(key)  # Move it to the end of the round.
            path.append(key)
            node = node.children[key]
        item = cast("Item", tuple(path))
        self.discard(item)
        return item

    def first_of_largest(self, exempt: Mapping[Hashable, int] | None = None) -> Item:
        """Return the oldest item of the top-level senders with the longest backlog, for eviction.

        The queue must not be empty. ``exempt`` has, for some of those senders, a number of items
        that do not count.
        """
        senders = self._root.children
        if exempt:
            counts = {key: node.count - exempt.get(key, 0) for key, node in senders.items()}
            most = max(counts.values())
            return next(item for item in self._items if counts[item[0]] == most)
        most = max(map(_COUNT, senders.values()))
        return next(item for item in self._items if senders[item[0]].count == most)

    def last_of_largest(self) -> Item:
        """Return the newest item of the sender with the longest backlog, for eviction.

        The queue must not be empty.
        """
        path = []
        node = self._root
        while node.children:
            children = reversed(node.children.values())
            has_one_each = node.count == len(node.children)  # Then a flood costs no search.
            node = next(children) if has_one_each else max(children, key=_COUNT)
            path.append(node.key)
        return cast("Item", tuple(path))
