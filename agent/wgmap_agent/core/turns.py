"""A set of items whose senders take turns (hierarchical round robin).

An item is a tuple that begins with its sender, from the general to the particular, such as
``(network, source, destination)``. The networks take turns, and within a network's turns its
sources do. So a machine that invents sources gains nothing at the cost of another network.
"""

from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Generic, TypeVar, cast

Item = TypeVar("Item", bound=tuple[Hashable, ...])


@dataclass(slots=True)
class _Node:
    count: int = 0  # of the items that begin with the path to this node
    children: OrderedDict[Hashable, "_Node"] = field(default_factory=OrderedDict)  # the next first


class Turns(Generic[Item]):
    """A set of tuples of the same length. ``len()`` counts them."""

    def __init__(self) -> None:
        self._root = _Node()

    def __len__(self) -> int:
        return self._root.count

    def count(self, beginning: tuple[Hashable, ...]) -> int:
        """Return the number of items with a beginning, which may be a whole item."""
        node = self._root
        for key in beginning:
            if key not in node.children:
                return 0
            node = node.children[key]
        return node.count

    def add(self, item: Item) -> bool:
        """Add an item behind the others of its sender, and return whether it is new."""
        if self.count(item):
            return False
        node = self._root
        node.count += 1
        for key in item:
            node = node.children.setdefault(key, _Node())
            node.count += 1
        return True

    def discard(self, item: Item) -> None:
        """Remove an item, if it is there."""
        if not self.count(item):
            return
        node = self._root
        node.count -= 1
        for key in item:
            child = node.children[key]
            child.count -= 1
            if not child.count:
                del node.children[key]
            node = child

    def take(self) -> Item:
        """Remove and return the oldest item of the next sender. The set must not be empty."""
        path = []
        node = self._root
        while node.children:
            key = next(iter(node.children))
            node.children.move_to_end(key)
            path.append(key)
            node = node.children[key]
        item = cast("Item", tuple(path))
        self.discard(item)
        return item

    def last_of_largest(self) -> Item:
        """Return the newest item of the sender that has the most. The set must not be empty."""
        path = []
        node = self._root
        while node.children:
            children = reversed(node.children.items())
            if node.count == len(node.children):  # Each has one item, so a flood costs no search.
                key, node = next(children)
            else:
                key, node = max(children, key=lambda child: child[1].count)
            path.append(key)
        return cast("Item", tuple(path))
