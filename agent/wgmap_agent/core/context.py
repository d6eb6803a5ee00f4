"""The services that every part of the core uses: timers, output, events and statistics.

A ``Context`` holds no protocol state. That belongs to the component that writes it.
"""

import random
from collections import Counter, deque
from dataclasses import dataclass, field

from wgmap_agent.core.events import CoreEvent
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.schedule import Timers
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Effects, Replies


@dataclass(slots=True)
class Context:
    """The core's replacement for an event loop, a clock and sockets."""

    settings: Settings
    rng: random.Random  # the only source of randomness
    epoch: float  # the wall time, in seconds since 1970, at which ``now`` was 0
    problems: Problems = field(default_factory=Problems)
    last_run_at: float = 0.0  # the wall time at which the previous process last saved its state
    counters: Counter[str] = field(default_factory=Counter)
    timers: Timers = field(default_factory=Timers)
    events: deque[CoreEvent] = field(default_factory=deque)  # until ``Agent`` dispatches them
    replies: Replies = field(default_factory=Replies)  # until the host part takes them
    effects: Effects = field(default_factory=Effects)  # until the host part takes them
