"""The components of the agent's core that talk to map servers, connected as ``Agent`` does it.

The rules are all the agent's own. The subclasses here add only what a test must see or steer, and
no agent needs. Left out are the data plane, groups, names, TLS links and the change of a dead port.
"""

from collections.abc import Collection
from dataclasses import replace
from ipaddress import IPv6Address

from wgmap.addresses import Endpoint, IPAddress
from wgmap.limits.token_bucket import RateLimiter
from wgmap.lisp.messages import Locator
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.protocol.nat_probe import Proof
from wgmap.protocol.search import WINDOW_S
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.bound import Bound
from wgmap_agent.core.control.checks import Checks
from wgmap_agent.core.control.discovery import Discovery
from wgmap_agent.core.control.known_peers import KnownPeers
from wgmap_agent.core.control.lookups import Lookups, ServerListReceived
from wgmap_agent.core.control.map_requests import RequestEncoder
from wgmap_agent.core.control.records import RecordReader
from wgmap_agent.core.control.registration import Registration
from wgmap_agent.core.control.reports import Reports
from wgmap_agent.core.control.retries import RetrySchedule
from wgmap_agent.core.control.server_search import ServerSearch
from wgmap_agent.core.control.servers import (
    SELDOM_S,
    Server,
    ServerReturned,
    Servers,
    ServersChanged,
    ServerSilent,
)
from wgmap_agent.core.control.subscriptions import Subscriptions
from wgmap_agent.core.events import ClusterRestarted, CoreEvent, Reconnected
from wgmap_agent.core.schedule import MAX_DOUBLINGS, NEVER
from wgmap_agent.core.types import Attachment, Identity, Saved, ServerInfo
from wgmap_chaos.crowd.environment import Environment, HostTimers


class Components:
    """The state of one run of a host's agent. Only ``saved`` outlives the run."""

    def __init__(self, environment: Environment, identity: Identity, saved: Saved) -> None:
        self.timers = HostTimers()
        context = Context(
            environment.core_settings,
            environment.rng,
            environment.epoch,
            timers=self.timers,
            counters=environment.counters,
        )
        attachment = Attachment()
        self.context = context
        self.attachment = attachment
        self.records = RecordReader(context, identity, saved, attachment)
        self.servers = _Servers(context, identity, saved, attachment, self.records)
        self.servers.follows_list = environment.has_tunnels
        self.schedule = RetrySchedule(context, self.servers)
        self._known_peers = KnownPeers(context, saved)
        self.lookups = self.new_lookups(self.servers.encoder)
        bound = Bound(context, saved, "peers")
        bound.max_age_s = NEVER  # Without a data plane, a host gives no rights that could expire.
        self.search = _ServerSearch(context, saved, attachment, self.servers)
        self.search.limit = None if environment.has_tunnels else environment.search_limit
        self.discovery = Discovery(context, identity, attachment, self.servers)
        self.registration = _Registration(
            context, identity, saved, attachment, self.servers, self.discovery
        )
        self.registration.retry_s = environment.registration_retry_s
        self.checks = Checks(context, self.servers, self.registration)
        self.subscriptions = _Subscriptions(
            context,
            self.servers,
            self.lookups,
            self.checks,
            records=self.records,
            known_peers=self._known_peers,
            bound=bound,
        )
        self.reports = Reports(context, self.schedule)

    def new_lookups(self, encoder: RequestEncoder) -> Lookups:
        """Return an empty table of pending lookups, which shares the servers and their schedule."""
        return Lookups(self.context, self.schedule, encoder, self.records, self._known_peers)

    def dispatch(self, now: float, event: CoreEvent) -> None:
        """Pass an event about the servers to its consumers, and ignore any other event."""
        match event:
            case ServerListReceived(server, mapping):
                self.subscriptions.subscribe(now, server, mapping)
            case ServersChanged(lost):
                self.subscriptions.on_servers_changed(now, lost)
                self.discovery.on_servers_changed(now)
                self.search.on_servers_changed(now)
                if lost is None:
                    self.reports.on_server_available(now)
            case ServerReturned() as returned:
                self.subscriptions.on_server_returned(now, returned)
            case Reconnected():
                self.registration.on_reconnected(now)
            case ClusterRestarted():
                self.registration.renew_soon(now)
                self.reports.repeat(now)
            case ServerSilent(server):
                self.discovery.on_server_silent(now, server)
            case _:
                pass

    def skip_outage(self, now: float) -> None:
        """Take the state that an agent has after ten minutes without a server.

        Its renewal is unanswered, and all waits are as long as they get, each at a random phase.
        """
        self.servers.skip_outage(now)
        while self.context.events:
            self.dispatch(now, self.context.events.popleft())
        self.registration.skip_outage(now)
        self.search.skip_outage(now)


class _Servers(Servers):
    follows_list = True  # Without tunnels, the keys and endpoints in the list mean nothing.

    @property
    def encoder(self) -> RequestEncoder:
        return self._encoder

    def configure(self, infos: tuple[ServerInfo, ...]) -> None:
        """Use these servers, as if their list had arrived."""
        self._apply_list(infos, None)

    def skip_outage(self, now: float) -> None:
        for server in self.all:
            self._expect_nothing(server)
            server.unanswered_since = now - 2 * self._settings.renew_s
            self._on_answer_timeout(now, server)
            reset_at = now + self._context.rng.uniform(0, SELDOM_S)
            self._timers.call_at(reset_at, self._reset_tunnel, server)

    def _apply_list(self, infos: tuple[ServerInfo, ...], key: ClusterKey | None) -> bool:
        return self.follows_list and super()._apply_list(infos, key)


class _Subscriptions(Subscriptions):
    def start(self, now: float) -> None:
        self._checks.start(now, self._by_peer_id.keys())

    def are_held_at(self, live: Collection[Server]) -> bool:
        """Return whether each mapping is subscribed to at one of the ``live`` servers."""
        return not any(each.servers.isdisjoint(live) for each in self._by_key.values())


class _ServerSearch(ServerSearch):
    limit: RateLimiter | None = None  # Without tunnels, it decides whether a search is answered.

    def skip_outage(self, now: float) -> None:
        self._retries = MAX_DOUBLINGS
        self._timers.call_at(now + self._context.rng.uniform(0, SELDOM_S), self._begin)

    def _begin(self, now: float) -> None:
        if self.limit is None:
            super()._begin(now)
            return
        self._context.counters["server_searches"] += 1
        ends_at = now + WINDOW_S
        if self.limit.allows(None, now):  # The answer confirms the server, which is then busy.
            self._servers.reset_tunnels(now)
            self._paused_until = ends_at + SELDOM_S
        self._schedule(ends_at)


class _Registration(Registration):
    port: int | None = None  # to register in place of the data port
    only: IPv6Address | None = None  # the one server that gets the Map-Registers
    retry_s: float | None = None  # in place of the backoff
    _encoded: tuple[object, bytes] = (None, b"")  # the last Map-Register, after what determines it

    def skip_outage(self, now: float) -> None:
        self._tried = MAX_DOUBLINGS * self._servers.all
        self._timers.call_at(now + self._context.rng.uniform(0, SELDOM_S), self.send)

    def _backoff_s(self) -> float:
        return super()._backoff_s() if self.retry_s is None else self.retry_s

    def _with_endpoint(self, locator: Locator, own: IPAddress, public: Endpoint) -> Locator:
        if self.port is None:
            return super()._with_endpoint(locator, own, public)
        return replace(locator, port=self.port)

    def _encode(self, proofs: dict[IPAddress, Proof]) -> bytes:
        """Reuse the last Map-Register: encoding its copies is a third of a mass start's work."""
        content = self._saved.nonce, *self._locators.values(), *proofs.values()
        if content != self._encoded[0]:
            self._encoded = content, super()._encode(proofs)
        return self._encoded[1]

    def _choose_server(self, proofs: dict[Server, dict[IPAddress, Proof]]) -> Server:
        chosen = None if self.only is None else self._servers.at(self.only)
        return chosen or super()._choose_server(proofs)
