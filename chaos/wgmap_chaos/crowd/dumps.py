"""The dumps of a simulated host's control interface, from which its agent learns of handshakes.

An agent dumps its interface every 0.8 s, which a crowd cannot afford. But a dump has an effect in
only two cases: a tunnel has missed its rekeying, or that of a silent server has shown life. So only
those dumps are made, the second at the random phase that a periodic one would have.
"""

from wgmap.wg.interface import InterfaceState, PeerState
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.control.servers import MAX_IDLE_S, Server
from wgmap_agent.core.schedule import NEVER
from wgmap_chaos.crowd.components import Components
from wgmap_chaos.crowd.environment import Environment


class Dumps:
    """Passes the activity of the control tunnels to ``Servers``."""

    def __init__(self, environment: Environment, core: Components) -> None:
        self._environment = environment
        self._servers = core.servers
        self._timers = core.context.timers
        self._peers = dict[PublicKey, PeerState]()
        self._has_news = False  # which the next dump will show

    def dump(self, now: float) -> None:
        """Dump the interface, and schedule the dump at which the next server is due for a ping."""
        self._has_news = False
        for server in () if self._environment.has_tunnels else self._servers.all:
            server.rekeyed_at = now  # A tunnel that does not exist misses no rekeying.
        self._servers.on_interface_dump(now, InterfaceState("", None, 0, self._peers))
        due = [
            server.ping_at
            for server in self._servers.all
            if server.heard_at is not None and not server.unresponsive
        ]
        next_at = min([now + MAX_IDLE_S, *due])
        if next_at <= now:  # That server has just been pinged, and owes its answer.
            next_at = now + self._environment.settings.poll_s
        self._timers.call_at(next_at, self.dump)

    def on_activity(self, now: float, server: Server, *, is_handshake: bool) -> None:
        """Record that a server's tunnel has made a handshake, or has delivered a packet."""
        if server.heard_at is not None and server.unanswered_since == NEVER:
            if is_handshake:
                server.rekeyed_at = now  # This is all that a dump would make of it.
            return
        if not self._has_news:
            self.dump(now)  # The agent dates the activity by the dump before it.
            self._has_news = True
            phase_s = self._environment.rng.uniform(0, self._environment.settings.poll_s)
            self._timers.call_at(now + phase_s, self.dump)
        key = server.info.control_key
        peer = self._peers.get(key) or PeerState(key, None, (), 0, None, 0, 0)
        handshake = now if is_handshake else peer.last_handshake
        self._peers[key] = PeerState(key, None, (), 0, handshake, peer.rx_bytes + 1, 0)
