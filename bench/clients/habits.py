"""When the simulated clients send what agents at rest send: registrations and keepalives."""

import heapq
import itertools
import random
from collections.abc import Iterable

from clients.host import Host
from wgmap_agent.core.settings import Settings
from wgmap_chaos.workloads.tunnel import Tunnel

SETTINGS = Settings()  # an agent's own


class Habits:
    """What is due when; ``now`` is the caller's."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._order = itertools.count()
        # No tunnel: the registration.
        self._due: list[tuple[float, int, Host, Tunnel | None]] = []

    def begin(self, now: float, hosts: Iterable[Host]) -> None:
        """Begin with these, at moments that are spread as those of a fleet are."""
        for host in hosts:
            self._plan(now + SETTINGS.renew_s * self._rng.random(), host, None)
            for tunnel in host.tunnels.values():
                self._plan(now + SETTINGS.keepalive_s * self._rng.random(), host, tunnel)

    def speak(self, now: float) -> None:
        """Send what is due."""
        while self._due and self._due[0][0] <= now:
            _, _, host, tunnel = heapq.heappop(self._due)
            if tunnel is None:
                host.register(host.preferred)
                self._plan(now + SETTINGS.renew_s * self._rng.uniform(0.8, 1.0), host, None)
            else:
                host.keep_alive(tunnel)
                self._plan(now + SETTINGS.keepalive_s, host, tunnel)

    def _plan(self, at: float, host: Host, tunnel: Tunnel | None) -> None:
        heapq.heappush(self._due, (at, next(self._order), host, tunnel))
