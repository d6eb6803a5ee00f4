"""Shapes of network partitions, as sets of blocked links. No I/O."""

from collections.abc import Collection, Sequence
from typing import TypeAlias

Cuts: TypeAlias = set[tuple[str, str]]  # (sender, receiver): packets are dropped in this direction


def pairs(nodes: Collection[str]) -> Cuts:
    """Return all (sender, receiver) pairs of these nodes: a partition that isolates each node."""
    return {(sender, receiver) for sender in nodes for receiver in nodes if sender != receiver}


def between(left: Collection[str], right: Collection[str]) -> Cuts:
    """Block the links between two groups, in both directions."""
    forward = {(sender, receiver) for sender in left for receiver in right}
    return forward | {(receiver, sender) for sender, receiver in forward}


def around(node: str, nodes: Collection[str]) -> Cuts:
    """Block every link from and to one node."""
    return {link for link in pairs(nodes) if node in link}


def deaf(node: str, nodes: Collection[str]) -> Cuts:
    """Block every link to one node."""
    return {(sender, node) for sender in nodes if sender != node}


def mute(node: str, nodes: Collection[str]) -> Cuts:
    """Block every link from one node."""
    return {(node, receiver) for receiver in nodes if receiver != node}


def ring(order: Sequence[str]) -> Cuts:
    """Leave only the links between neighbours, so that each node sees a different majority.

    A ring of three would block nothing, so it is opened into a line.
    """
    size = len(order)
    edges = 2 if size == 3 else size
    blocked = pairs(order)
    for index in range(edges):
        blocked -= between([order[index]], [order[(index + 1) % size]])
    return blocked


def halves(side: Collection[str], nodes: Collection[str]) -> Cuts:
    """Block the links between ``side`` and the remaining nodes."""
    return between(side, [node for node in nodes if node not in side])


def bridge(order: Sequence[str]) -> Cuts:
    """Split all nodes but the first into two halves; the first still reaches both."""
    others = order[1:]
    return halves(others[: len(others) // 2], others)
