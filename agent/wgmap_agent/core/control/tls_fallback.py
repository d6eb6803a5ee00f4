"""Carries the control tunnels over TLS while the network blocks UDP (ADR 27).

An open TLS link gives its server one more endpoint, on loopback, which the control tunnel then
uses. The relay runs inside that tunnel. Until a link is open, the tunnel keeps trying UDP.

While no server answers, or any link is open, the agent *checks* UDP at growing intervals. It sends
NAT probes (``discovery``), which pass outside the tunnels and so do not disturb them.

==========================================  ====================================================
result of a check                           action
==========================================  ====================================================
no server answers a probe                   each server without a link gets one
any server answers a probe                  no link is opened, and unfinished ones are given up
a server answers ANSWERS_TO_RETURN probes   its link is closed, and its tunnel returns to UDP
==========================================  ====================================================

Probes may pass while handshakes do not: WireGuard limits these by address, so a neighbour behind
the same NAT can use them up. After LAST_RESORT_AFTER_S of that, one server at a time gets a link
that no probe ends, the *last resort*. The other tunnels keep trying UDP, and end it when one works.

So a single dead server causes no TLS connection, and an overloaded cluster or a revoked host few.
"""

import itertools
from collections import Counter
from dataclasses import dataclass

from wgmap.addresses import Endpoint, IPAddress, expand
from wgmap.wg.interface import InterfaceState
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.discovery import Discovery
from wgmap_agent.core.control.servers import SELDOM_S, Server, Servers
from wgmap_agent.core.events import CoreEvent
from wgmap_agent.core.schedule import NEVER, backoff
from wgmap_agent.core.types import Attachment, Saved, TlsLink

CHECK_S = 2.0  # from the probes of a check until its result; also the first pause between checks
ANSWERS_TO_RETURN = 3  # in a row, so that a network which drops most UDP does not get the tunnel
LAST_RESORT_AFTER_S = 30.0
MAX_LAST_RESORT_S = 900.0  # A cluster of one server has no other tunnel that tries UDP.


@dataclass(frozen=True, slots=True)
class TransportChanged(CoreEvent):
    """Event: the control tunnels switched between UDP and TLS (``Attachment.uses_tls``)."""


class TlsFallback:
    """Decides which TLS links to the map servers are needed while UDP is blocked."""

    def __init__(
        self,
        context: Context,
        saved: Saved,
        attachment: Attachment,
        servers: Servers,
        discovery: Discovery,
    ) -> None:
        self._context = context
        self._saved = saved
        self._attachment = attachment
        self._servers = servers
        self._discovery = discovery
        self._timers = context.timers
        self._links: dict[Server, TlsLink] = {}  # open, or being opened
        self._link_numbers = itertools.count()
        self._failures = Counter[Server]()  # Each one moves on to the server's next address.
        self._answers = Counter[Server]()  # to probes, since the last check began
        self._checks = 0  # since the last change, for the backoff
        self._only_probes_since = NEVER  # Since then, servers answer probes and nothing else.
        self._last_resort: TlsLink | None = None  # It counts only while it is in ``_links``.
        self._last_resort_until = 0.0
        self._underlay: tuple[IPAddress, ...] = ()

    @property
    def links(self) -> frozenset[TlsLink]:
        """The TLS links that the host should keep open."""
        return frozenset(self._links.values())

    # ---------------------------------------------------------------------------------- events

    def start(self, now: float, control_wireguard: InterfaceState) -> None:
        """Open TLS links at once if the previous run left a control tunnel on TLS."""
        self._underlay = self._attachment.underlay
        for server in self._servers.all:
            peer = control_wireguard.peers.get(server.info.control_key)
            endpoint = peer.endpoint if peer else None
            if endpoint and endpoint.address.is_loopback and endpoint not in server.candidates:
                self._attachment.uses_tls = True
                self._open(server)
        if self._links:
            self._check_soon(now)

    def on_servers_changed(self, now: float) -> None:
        """Close unneeded TLS links, and start testing UDP once all servers are silent."""
        for server in [server for server in self._links if server not in self._servers.all]:
            del self._links[server]
        is_checking = self._timers.is_set(self._check) or self._timers.is_set(self._conclude)
        if self._servers.is_alone and not is_checking:
            self._check_soon(now)
        elif not (self._servers.is_alone or self._attachment.uses_tls):
            self._give_up_tls()  # A tunnel works over UDP.

    def on_move(self, now: float) -> None:
        """After an address change, test UDP, and reconnect the TLS links if an address was lost."""
        has_lost_address = not set(self._underlay) <= set(self._attachment.underlay)
        was_offline = not self._underlay
        self._underlay = self._attachment.underlay
        if self._attachment.uses_tls and (has_lost_address or was_offline):
            for server in self._servers.all:
                self._close(now, server)
                self._open(server)
        if self._attachment.uses_tls or self._servers.is_alone:
            self._check_soon(now)

    def replace_links(self, now: float) -> None:
        """Close each TLS link, and reconnect to its map server."""
        for server in list(self._links):
            self._close(now, server)
            self._open(server)

    def on_probe_answered(self, now: float, server: Server) -> None:
        """Abort connecting TLS links, and count the answer towards a server's return to UDP."""
        self._answers[server] += 1
        self._give_up_unfinished()
        if server is self._server_of(self._last_resort):
            return
        if self._answers[server] >= ANSWERS_TO_RETURN:
            self._close(now, server)
        elif server in self._links:
            self._discovery.on_server_silent(now, server)
        self._set_uses_tls(uses_tls=self._is_any_open())

    def on_link_opened(self, link: TlsLink, endpoint: Endpoint) -> None:
        """Move a server's control tunnel to the loopback endpoint of its new TLS connection."""
        server = self._server_of(link)
        if server is None:
            return
        self._context.counters["tls_link_opened"] += 1
        self._servers.use_tls(server, endpoint)
        self._set_uses_tls(uses_tls=True)

    def on_link_failed(self, now: float, link: TlsLink, reason: str) -> None:
        """Forget a TLS link that has failed or closed. The next UDP check may replace it."""
        server = self._server_of(link)
        if server is None:
            return
        self._context.counters["tls_link_failed"] += 1
        has_worked = server.tls_endpoint is not None and not server.unresponsive
        self._close(now, server)
        server.tls_error = reason
        if has_worked:
            self._check_soon(now)
        else:
            self._failures[server] += 1

    # ---------------------------------------------------------------------------------- checks

    def _check_soon(self, now: float) -> None:
        self._checks = 0
        self._only_probes_since = NEVER
        self._timers.cancel(self._conclude)
        self._timers.call_at(now, self._check)

    def _check(self, now: float) -> None:
        self._answers.clear()
        for server in self._servers.all:
            self._discovery.on_server_silent(now, server)
        # The jitter spreads the hosts that have lost their links at one moment.
        self._timers.call_at(now + CHECK_S * self._context.rng.uniform(1.0, 1.25), self._conclude)

    def _conclude(self, now: float) -> None:
        if not (self._is_any_open() or self._servers.is_alone):
            self._give_up_tls()
            return
        self._review_last_resort(now)
        if not self._answers:
            for server in self._servers.all:
                if server not in self._links:
                    self._open(server)
        pause_s = backoff(CHECK_S, SELDOM_S, self._checks, self._context.rng)
        if self._only_probes_since != NEVER and self._servers.is_any_busy(now) and not self._links:
            # UDP works, so the next check can wait until the last resort is due.
            pause_s = max(pause_s, self._only_probes_since + LAST_RESORT_AFTER_S - now)
        self._checks += 1
        self._timers.call_at(now + pause_s, self._check)

    def _review_last_resort(self, now: float) -> None:
        """Open or close the last-resort TLS link, for when UDP probes pass but no handshake."""
        if self._answers and self._servers.is_alone:
            self._only_probes_since = min(self._only_probes_since, now)
        else:
            self._only_probes_since = NEVER
        if server := self._server_of(self._last_resort):
            if self._servers.responsive(now) != [server] or now >= self._last_resort_until:
                self._failures[server] += server.unresponsive
                self._close(now, server)
                self._set_uses_tls(uses_tls=self._is_any_open())
        elif now >= self._only_probes_since + LAST_RESORT_AFTER_S and not self._links:
            server = min(self._servers.order(now), key=lambda other: self._failures[other])
            self._open(server)
            self._last_resort = self._links[server]
            self._last_resort_until = now + MAX_LAST_RESORT_S

    def _give_up_tls(self) -> None:
        self._links.clear()
        self._failures.clear()
        self._set_uses_tls(uses_tls=False)
        for server in self._servers.all:
            server.tls_error = None

    # ----------------------------------------------------------------------------------- links

    def _open(self, server: Server) -> None:
        targets = self._targets(server)
        host, address = targets[self._failures[server] % len(targets)]
        number = next(self._link_numbers)
        self._links[server] = TlsLink(server.info.control_key, host, address, number)

    def _targets(self, server: Server) -> list[tuple[str, IPAddress | None]]:
        """Return the (name, address) pairs at which to try a TLS connection to a map server.

        If no address is usable, the names are returned with the address None.
        """
        families = {address.version for address in self._attachment.underlay}
        targets: list[tuple[str, IPAddress | None]] = [
            (endpoint.host, candidate.address)
            for endpoint in server.info.endpoints
            for candidate in expand([endpoint], self._saved.resolved)
            if candidate.address.version in families
        ]
        return targets or [(endpoint.host, None) for endpoint in server.info.endpoints]

    def _close(self, now: float, server: Server) -> None:
        self._links.pop(server, None)
        if server.tls_endpoint is not None:
            self._servers.use_udp(now, server)

    def _give_up_unfinished(self) -> None:
        self._links = {
            server: link
            for server, link in self._links.items()
            if server.tls_endpoint or link == self._last_resort
        }

    def _is_any_open(self) -> bool:
        return any(server.tls_endpoint for server in self._links)

    def _server_of(self, link: TlsLink | None) -> Server | None:
        return next((server for server, own in self._links.items() if own == link), None)

    def _set_uses_tls(self, *, uses_tls: bool) -> None:
        if uses_tls != self._attachment.uses_tls:
            self._attachment.uses_tls = uses_tls
            self._context.events.append(TransportChanged())
