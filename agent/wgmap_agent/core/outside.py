"""Where others see this host: behind a NAT its data port has another address, and maybe port.

A map server says what it saw of a probe (``wgmap.protocol.nat_probe``). Hosts with addresses of
their own send none. Behind a NAT a few bytes every 25 s keep the way open on which peers answer.
"""

from wgmap.protocol import nat_probe
from wgmap_agent.core.flows import OPENER
from wgmap_agent.core.registration import Registration, private
from wgmap_agent.core.schedule import NEVER, backoff
from wgmap_agent.core.servers import SELDOM_S, Servers
from wgmap_agent.core.tunnel import Phase
from wgmap_agent.core.tunnels import Tunnels
from wgmap_agent.core.types import Common

FIRST_S = 0.1  # until the first repeat
TIMEOUT_S = 0.3  # then the host is registered as it sees itself
KEPT_S = 300.0  # where the NAT keeps the port, the next packet gets the same one again


class Outside:
    """Asks map servers what they see of the data port, and has that registered."""

    def __init__(
        self, common: Common, servers: Servers, registration: Registration, tunnels: Tunnels
    ) -> None:
        self._common, self._due = common, common.due
        self._servers, self._registration, self._tunnels = servers, registration, tunnels
        self._nonce, self._tries = b"", 0
        self._has_moved = False  # and the map servers have not acknowledged it yet
        registration.on_acknowledged = self._search

    def moved(self, now: float) -> None:
        """Take in that the host has other addresses: they are registered when it is clear how."""
        self._common.outside = None  # that was seen of the former address
        self._nonce, self._tries = b"", 0
        if not private(self._common.underlay):
            self._due.set((self._ask,), NEVER)
            self._register(now)
            return
        self._due.set((self._register,), now + TIMEOUT_S)
        self._ask(now)

    def doubt(self, now: float) -> None:
        """Handle an unresponsive peer: the NAT may have restarted, with another address."""
        if (self._ask,) in self._due:
            self._due.set((self._check,), now)  # once for all tunnels of a device dump

    def _check(self, now: float) -> None:
        self._common.effects.wake += self._servers.peers()  # the servers can't reach us either
        self._ask(now)

    def answered(self, now: float, data: bytes) -> None:
        """Take in what may be the answer to the last probe."""
        seen = nat_probe.read(data, self._nonce)
        if seen is None:
            self._common.counters["early_rejected"] += 1
            return
        common, self._nonce, self._tries = self._common, b"", 0
        before, common.outside = common.outside, seen.endpoint
        wait = KEPT_S if seen.endpoint.port == common.identity.data_port else self._keepalive_s()
        if seen.endpoint.address in common.underlay:
            common.outside, wait = None, NEVER
        self._due.set((self._ask,), now + wait * common.rng.uniform(0.8, 1.0))
        if common.outside != before or (self._register,) in self._due:
            common.effects.wake += self._servers.peers()
            self._register(now)
        if (self._keep,) not in self._due:
            self._keep(now)

    def _register(self, now: float) -> None:
        self._has_moved = True
        self._due.set((self._register,), NEVER)
        self._registration.change(now)

    def _search(self, now: float) -> None:
        """Search all paths again after a move: only now can peers open their NATs for us."""
        if self._has_moved:
            self._has_moved = False
            self._search_paths(now, 0)

    def _search_paths(self, now: float, tries: int) -> None:
        """Search, and repeat that for the peers that have not answered: greetings get lost."""
        settings = self._common.settings
        for tunnel in self._tunnels.all():
            if tries == 0 or tunnel.path.is_searching:
                tunnel.search(now)
            if tunnel.todo:
                self._tunnels.note(now, tunnel)
        if tries < settings.repeats:
            self._due.set((self._search_paths, tries + 1), now + settings.repeat_s * 2**tries)

    def _ask(self, now: float) -> None:
        """Send a probe to the preferred server that has an IPv4 address."""
        wait = backoff(FIRST_S, SELDOM_S, self._tries, self._common.rng)
        self._due.set((self._ask,), now + wait)
        infos = [one.info for one in self._servers.order(now)]
        if infos := [one for one in infos if one.endpoint.address.version == 4]:
            server = infos[self._tries % len(infos)]
            # Repeats keep the nonce: on a slow link the first answer comes after them.
            self._nonce = self._nonce or self._common.rng.randbytes(nat_probe.NONCE_BYTES)
            probe = nat_probe.probe(nat_probe.mac_key(server.control_key), self._nonce)
            self._common.replies.early.append((server.endpoint, lambda: probe))
        self._tries += 1

    def _keepalive_s(self) -> float:
        return self._common.settings.keepalive_s or NEVER

    def _keep(self, now: float) -> None:
        """Keep the ways open on which peers write to us; a control tunnel keeps a relay's."""
        if self._common.outside is None:
            return
        self._due.set((self._keep,), now + self._keepalive_s())
        for one in self._tunnels.all():
            if one.phase is Phase.UP and one.path.endpoint and not one.path.is_relayed:
                self._common.replies.early.append((one.path.endpoint, lambda: OPENER))
