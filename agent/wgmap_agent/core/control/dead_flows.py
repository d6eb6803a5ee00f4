"""Recovers from stale NAT entries that blackhole the UDP flows to the map servers (ADR 40).

A router that has redialled may keep its NAT entries with the former address for as long as packets
use them. Retries from a fixed port then keep the fault alive. Silence alone does not show this, so
the agent sends *trial probes*: NAT probes from a port that it has not used before. If one is
answered, the silent flows get GRACE_S more, because the silence may just have ended. Then:

===================================  ======================================================
still silent                         action
===================================  ======================================================
all control tunnels                  The control interface takes a random port.
only the probes from the data port   They pause, so that the NAT forgets them. Peers know
                                     that port, so it stays; they use the relay meanwhile.
===================================  ======================================================

So nothing changes while the servers are down, or a firewall admits only the configured ports.

A neighbour who sees a probe can forge its answer. So a random port is given up for the configured
one whenever the control tunnels are silent there and a trial gets no answer.
"""

from wgmap.addresses import IPAddress
from wgmap.protocol import nat_probe
from wgmap.wg.interface import InterfaceState
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.discovery import IDLE_INTERVAL_S, Discovery
from wgmap_agent.core.control.servers import SELDOM_S, Servers
from wgmap_agent.core.control.tls_fallback import TlsFallback
from wgmap_agent.core.schedule import NEVER, backoff
from wgmap_agent.core.types import Attachment, Identity, OutgoingProbe

SILENCE_S = 20.0  # until the first trial
GRACE_S = 10.0  # WireGuard repeats its handshake every 5 s.
# Above Linux's ephemeral ports, and far from those of a map server or a gateway on this host.
RANDOM_PORTS = range(61_000, 65_536)


class DeadFlows:
    """Probes from a fresh UDP port while flows to the map servers are silent, to replace them."""

    def __init__(
        self,
        context: Context,
        identity: Identity,
        attachment: Attachment,
        *,
        servers: Servers,
        discovery: Discovery,
        tls_fallback: TlsFallback,
    ) -> None:
        self._context = context
        self._identity = identity
        self._attachment = attachment
        self._servers = servers
        self._discovery = discovery
        self._tls_fallback = tls_fallback
        self._port: int | None = None  # of the control interface, in its last dump
        self._configured_port: int | None = None  # while the interface has a random one
        self._is_trial_unanswered = False
        self._sources: dict[bytes, IPAddress] = {}  # of the last trial's probes, by nonce
        self._next_trial_at = -NEVER
        self._changes = 0  # of the port since a server was heard, for the backoff
        self._next_change_at = -NEVER

    def on_interface_dump(self, now: float, state: InterfaceState) -> None:
        """Track the control interface's port, and send probes from a fresh port if they are due."""
        if self._port not in {None, state.listen_port}:
            self._servers.reset_tunnels(now)  # Otherwise the next handshake would wait up to 5 s.
            self._tls_fallback.replace_links(now)  # They deliver to the former port.
        self._port = state.listen_port
        if not self._servers.is_alone:
            self._changes = 0
            self._next_change_at = -NEVER
            self._is_trial_unanswered = False
        if not self._context.settings.changes_port or now < self._next_trial_at:
            return
        if self._needs_other_port(now):
            if self._is_trial_unanswered and self._configured_port:
                self._context.effects.listen_port = self._configured_port
                self._configured_port = None
            self._begin_trial(now, self._attachment.underlay)
        elif not self._servers.is_alone and (silent := self._discovery.silent(now - SILENCE_S)):
            self._begin_trial(now, silent)

    def on_answer(self, now: float, data: bytes) -> None:
        """Handle an untrusted datagram on the fresh UDP port from which trial probes were sent."""
        nonce = nat_probe.nonce_of(data)
        if nonce not in self._sources or nat_probe.read(data, nonce) is None:
            return
        source = self._sources.pop(nonce)
        self._is_trial_unanswered = False
        timers = self._context.timers
        if not timers.is_set(self._conclude, source):
            self._discovery.retry(now, source)
            timers.call_at(now + GRACE_S, self._conclude, source)

    def _needs_other_port(self, now: float) -> bool:
        """Return whether all control tunnels are silent, use UDP, and make no handshake."""
        servers = self._servers
        if not servers.is_alone or servers.is_any_busy(now) or now < self._next_change_at:
            return False
        return all(
            server.unanswered_since <= now - SILENCE_S and server.tls_endpoint is None
            for server in servers.all
        )

    def _begin_trial(self, now: float, sources: tuple[IPAddress, ...]) -> None:
        rng = self._context.rng
        self._next_trial_at = now + SELDOM_S * rng.uniform(0.8, 1.0)
        self._is_trial_unanswered = True
        self._sources = {}
        for server in self._servers.all:
            endpoints = (server.endpoint, *server.candidates) if server.endpoint else ()
            key = nat_probe.mac_key(server.info.control_key)
            for source in sources:
                reachable = (each for each in endpoints if each.address.version == source.version)
                if endpoint := next(reachable, None):
                    salt = rng.randbytes(nat_probe.SALT_BYTES)
                    nonce = nat_probe.peer_nonce(self._identity.control_address.packed, salt)
                    self._sources[nonce] = source
                    probe = OutgoingProbe(source, endpoint, nat_probe.probe(key, nonce))
                    self._context.replies.trial_probes.append(probe)

    def _conclude(self, now: float, source: IPAddress) -> None:
        """Replace the silent UDP flows to the map servers, after a probe from a new port worked.

        The control interface moves to a random port, or else the NAT probes from ``source`` pause
        so that the NAT forgets their entry.
        """
        rng = self._context.rng
        if self._needs_other_port(now):
            self._configured_port = self._configured_port or self._port
            self._context.effects.listen_port = rng.choice(RANDOM_PORTS)
            # No port helps a host that was revoked.
            self._next_change_at = now + backoff(GRACE_S, IDLE_INTERVAL_S, self._changes, rng)
            self._changes += 1
        elif not self._servers.is_alone and source in self._discovery.silent(now - SILENCE_S):
            self._discovery.pause(now, source)
