"""The lookups that a test asks a simulated host for, as opposed to those of its subscriptions.

An agent has one pending lookup for each prefix. A test needs an answer that was asked for after its
call began, so each of its lookups has a table of its own, with the agent's rules for hedging.
"""

from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import IPv6Address

from wgmap.addresses import IPNetwork
from wgmap.lisp.messages import MapReply, Record
from wgmap_agent.core.control.lookups import Lookups
from wgmap_agent.core.control.map_requests import RequestEncoder
from wgmap_agent.core.control.servers import Server
from wgmap_chaos.crowd.components import Components
from wgmap_chaos.crowd.environment import Environment
from wgmap_chaos.crowd.events import Answer
from wgmap_chaos.crowd.identity import Identity

REPEAT_S = 1.0  # between the copies of a lookup that goes to one named server


@dataclass(slots=True)
class _Query:
    done: Callable[[Answer], None] | None
    lookups: Lookups | None  # None if it goes to one named server


class Queries:
    """The pending lookups of a test, by nonce. Each ends with one ``Answer``."""

    def __init__(self, environment: Environment, host: Identity, core: Components) -> None:
        self._environment = environment
        self._host = host
        self._core = core
        self._pending: dict[int, _Query] = {}

    def start(
        self,
        now: float,
        prefix: IPNetwork,
        nonce: int,
        encoder: RequestEncoder,
        only: IPv6Address | None,
        done: Callable[[Answer], None] | None,
    ) -> None:
        """Start a lookup. At ``only`` one server, any reply ends it, also one without authority."""
        if only is None:
            lookups = self._core.new_lookups(encoder)
            self._pending[nonce] = _Query(done, lookups)
            lookups.start(now, prefix, nonce)
        else:
            self._pending[nonce] = _Query(done, None)
            ends_at = now + self._environment.settings.lookup_timeout_s
            self._ask(now, only, encoder.encode(prefix, nonce), nonce, ends_at)

    def on_reply(self, now: float, server: Server, reply: MapReply) -> bool:
        """Handle a Map-Reply if it answers a lookup of a test, and return whether it does."""
        query = self._pending.get(reply.nonce)
        if query is None:
            return False
        if query.lookups is None:
            self.finish(now, reply.nonce, server, reply.records)
        else:
            query.lookups.on_reply(now, server, reply)
        return True

    def finish(
        self, now: float, nonce: int, server: Server | None, records: tuple[Record, ...]
    ) -> None:
        """Report the end of a lookup, if it is one of a test."""
        query = self._pending.pop(nonce, None)
        if query is None:
            return
        name = None if server is None else self._environment.name_of(server.info)
        answer = Answer(now, name, nonce, records)
        self._environment.observer.on_answer(self._host, answer)
        if query.done is not None:
            query.done(answer)

    def give_up(self, now: float) -> None:
        """End all lookups without an answer."""
        for nonce in list(self._pending):
            self.finish(now, nonce, None, ())

    def _ask(
        self, now: float, only: IPv6Address, request: bytes, nonce: int, ends_at: float
    ) -> None:
        if nonce not in self._pending:
            return
        if now >= ends_at:
            self.finish(now, nonce, None, ())
            return
        # A host follows the cluster's list, which lacks a server while that is being replaced.
        if server := self._core.servers.at(only):
            self._core.servers.ask(now, server, request, nonce)
        repeat_at = min(now + REPEAT_S, ends_at)
        self._core.context.timers.call_at(repeat_at, self._ask, only, request, nonce, ends_at)
