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
    """A map server answers after all were unresponsive."""


@dataclass(frozen=True, slots=True)
class ClusterRestarted(CoreEvent):
    """The servers that answer after an outage are new, so they may have been restored."""


@dataclass(frozen=True, slots=True)
class MoveRegistered(CoreEvent):
    """The map servers know our new endpoints, so peers can now open their NATs for them."""


@dataclass(frozen=True, slots=True)
class CloneSuspected(CoreEvent):
    """Our identity was registered at these endpoints, which are not ours. A clone may be there."""

    endpoints: tuple[Endpoint, ...]


@dataclass(frozen=True, slots=True)
class CloneFound(CoreEvent):
    """Another host has proved that it has our data key."""


@dataclass(frozen=True, slots=True)
class HoldingChanged(CoreEvent):
    """The prefixes of our group have become our own, or have ceased to be."""
