"""Events by which one part of the core informs the others.

A component appends an event to ``Context.events`` and does not know who consumes it. ``Agent``
dispatches the events in order, after each input and after each timer. An event that carries a
component's own types is defined in that component's module.
"""

from dataclasses import dataclass

from wgmap.addresses import Endpoint


class CoreEvent:
    """The base class of all events."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Reconnected(CoreEvent):
    """Event: a map server answers again after all were unresponsive."""


@dataclass(frozen=True, slots=True)
class ClusterRestarted(CoreEvent):
    """Event: the servers restarted during an outage, and may have been restored from a backup."""


@dataclass(frozen=True, slots=True)
class MoveRegistered(CoreEvent):
    """Event: our new endpoints are registered, so peers can now open their NATs for them."""


@dataclass(frozen=True, slots=True)
class CloneSuspected(CoreEvent):
    """Event: our identity was registered at foreign endpoints, where a cloned host may be."""

    endpoints: tuple[Endpoint, ...]


@dataclass(frozen=True, slots=True)
class CloneFound(CoreEvent):
    """Event: a clone of this host has proved that it has our data key."""


@dataclass(frozen=True, slots=True)
class HoldingChanged(CoreEvent):
    """Event: this host has become its group's holder (active member), or has ceased to be."""
