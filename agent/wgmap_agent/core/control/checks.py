"""Sends the map servers, round robin, the list of all peers that this host holds (ADR 8).

Such a *check* (``wgmap.protocol.checks``) subscribes the agent at that server, confirms its
mappings and renews its registration. Each server gets one in every ``Settings.renew_s``. So every
server has every subscription, and the death of one causes almost no message.

A long list is sent in pages by rising peer ID, each after the answer to the one before. A page is
made from the peers that are held when it is sent. One without an answer is repeated, and the server
is pinged. If that does not help, the server's next turn resumes there.
"""

import heapq
from collections.abc import Collection
from dataclasses import dataclass
from ipaddress import IPv6Address
from typing import NamedTuple

from wgmap.identifiers import NO_PEER_ID, PeerId
from wgmap.protocol import checks
from wgmap.protocol.checks import NO_STAMP, PAGE_PEERS, Check
from wgmap.protocol.timing import ANSWER_TIMEOUT_S
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.registration import Registration
from wgmap_agent.core.control.servers import Server, Servers
from wgmap_agent.core.events import CoreEvent
from wgmap_agent.core.nonces import SEQUENCE_BITS

PAGE_INTERVAL_S = 0.1  # at least, which leaves this host most of its budget at the server
ATTEMPTS = 3  # for one page in one turn


@dataclass(frozen=True, slots=True)
class Checked(CoreEvent):
    """Event: a server with a lease has subscribed us to some peers, and has sent their stamps."""

    server: Server
    asked_at: float
    stamps: dict[PeerId, bytes]
    servers_stamp: bytes


@dataclass(slots=True)
class _Page:
    """A page that awaits its answer."""

    check: Check
    asked_at: float
    attempt: int  # from 1


class _Cursor(NamedTuple):
    """The end of the answered pages of a check, and the run of the responder that has them."""

    after: PeerId = NO_PEER_ID
    incarnation: bytes | None = None


class Checks:
    """The schedule of checks, and their answers."""

    def __init__(self, context: Context, servers: Servers, registration: Registration) -> None:
        self._context = context
        self._timers = context.timers
        self._servers = servers
        self._registration = registration
        self._held_peers: Collection[PeerId] = ()
        self._interval_s = context.settings.renew_s * context.rng.uniform(0.8, 1.0)
        self._turn = context.rng.getrandbits(16)
        self._cursors: dict[Server, _Cursor] = {}  # while a check has further pages
        self._pending: dict[Server, _Page] = {}

    def start(self, now: float, held_peers: Collection[PeerId]) -> None:
        """Begin the turns, at a random phase. ``held_peers`` is a view, which its owner updates."""
        self._held_peers = held_peers
        self._timers.call_at(now + self._turn_s() * self._context.rng.uniform(0.5, 1.5), self.turn)

    def turn(self, now: float) -> None:
        """Check at the next server, unless it is unresponsive, or still gets its pages."""
        self._timers.call_at(now + self._turn_s(), self.turn)
        servers = self._servers.all
        self._cursors = {each: self._cursors[each] for each in servers if each in self._cursors}
        self._turn += 1
        server = servers[self._turn % len(servers)]
        if not (server.unresponsive or self._is_running(server)):
            self._send_page(now, server)

    def _turn_s(self) -> float:
        return self._interval_s / len(self._servers.all)

    def _is_running(self, server: Server) -> bool:
        return server in self._pending or self._timers.is_set(self._send_page, server)

    def check(self, now: float, server: Server) -> None:
        """Check at a server now, from the first page."""
        self._cursors.pop(server, None)
        self._timers.cancel(self._send_page, server)
        self._send_page(now, server)

    def check_all(self, now: float) -> None:
        """Check at every responsive server now."""
        for server in self._servers.responsive(now):
            self.check(now, server)

    def ensure(self, now: float, server: Server) -> None:
        """Check at a server now, unless its check is under way."""
        if not self._is_running(server):
            self.check(now, server)

    def _send_page(self, now: float, server: Server, attempt: int = 1) -> None:
        if server not in self._servers.all:
            return
        after = self._cursors.get(server, _Cursor()).after
        peers = heapq.nsmallest(PAGE_PEERS + 1, filter(after.__lt__, self._held_peers))
        is_last = len(peers) <= PAGE_PEERS
        nonce = self._context.rng.getrandbits(SEQUENCE_BITS)
        registration = self._registration.stamp_to_renew(now) if is_last else NO_STAMP
        token = self._servers.token_for(server).encode()
        check = Check(nonce, token, tuple(peers[:PAGE_PEERS]), is_last, registration)
        self._pending[server] = _Page(check, now, attempt)
        self._context.counters["check_sent"] += 1
        self._servers.send(server, checks.encode(check), since=None)
        wait_s = server.timeout_s if attempt == 1 else ANSWER_TIMEOUT_S
        self._timers.call_at(now + wait_s, self._on_timeout, server)

    def _on_timeout(self, now: float, server: Server) -> None:
        page = self._pending.pop(server)
        if server not in self._servers.all:
            return
        if page.attempt == 1 and (server.heard_at or 0.0) <= page.asked_at:
            self._servers.ping(now, server)
        if page.attempt < ATTEMPTS and not server.unresponsive:
            self._send_page(now, server, page.attempt + 1)
        elif page.check.is_last_page:  # The server may have got it, and then expects all pages.
            self._cursors.pop(server, None)

    def on_answer(self, now: float, source: IPv6Address, data: bytes) -> None:
        """Process a map server's answer to a check."""
        received = self._servers.received_check_answer(now, source, data)
        if received is None:
            return
        server, answer = received
        page = self._pending.get(server)
        if page is None or answer.nonce != page.check.nonce:
            return
        del self._pending[server]
        self._timers.cancel(self._on_timeout, server)
        self._servers.add_rtt_sample(now, server, page.asked_at)
        # As in a lookup, a very late answer has no authority: its server may have been paused.
        is_complete = len(answer.stamps) == len(page.check.peers)
        if not (answer.is_authoritative and is_complete) or now - page.asked_at > ANSWER_TIMEOUT_S:
            self._cursors.pop(server, None)
            return
        self._servers.on_incarnation(server, answer.incarnation)
        if page.check.registration:
            self._registration.on_checked(
                now, page.check.registration, is_renewed=answer.is_renewed
            )
        stamps = dict(zip(page.check.peers, answer.stamps, strict=True))
        self._context.events.append(Checked(server, page.asked_at, stamps, answer.servers))
        self._continue(server, page, answer.incarnation)

    def _continue(self, server: Server, page: _Page, incarnation: bytes) -> None:
        """Schedule the next page, or the first one if the server has restarted and lacks it."""
        cursor = self._cursors.pop(server, _Cursor())
        if cursor.incarnation in {None, incarnation}:
            if page.check.is_last_page:
                return
            self._cursors[server] = _Cursor(page.check.peers[-1], incarnation)
        self._timers.call_at(page.asked_at + PAGE_INTERVAL_S, self._send_page, server)
