"""Counts the simulated hosts that are subscribed at servers that are really live.

A host cannot tell: it learns of a server's death or restart only when it next talks to it. So a
*witness* for each responder asks every server all the time, and the hosts are compared with it.

A new contact has a single subscription for a second, so in a large crowd some host always lacks
one. Hence a host counts from its first moment with all subscriptions, until its servers change.
"""

import asyncio
from collections.abc import Callable, Collection, Sequence
from math import inf

from wgmap.clock import now
from wgmap_chaos.crowd.events import Answer
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.history.records import Subscribed
from wgmap_cluster.stream.shards import all_shards

INTERVAL_S = 0.5
LIVE_S = 1.5  # A server is live for this long after an authoritative answer.


class Tally:
    """The hosts that one responder of each server serves, and their witness."""

    def __init__(self, witness: Host, hosts: Collection[Host]) -> None:
        self._witness = witness
        self.hosts = set(hosts)
        self._lacking = set(hosts)
        self._answered_at: dict[str, float] = {}  # by server
        self._live: dict[str, bytes] = {}  # the responder's incarnation, by server

    def ask(self, time: float, servers: Sequence[str]) -> None:
        """Let the witness ask each server, whose answer also shows a restart of the responder."""
        [own] = self._witness.identity.eids
        for server in servers:
            self._witness.look_up(time, own, done=self._on_answer, only=server)

    def count(self, time: float) -> int:
        """Return the number of hosts that have subscribed since the live servers last changed."""
        live = {
            server: incarnation
            for server, incarnation in self._witness.incarnations.items()
            if time - self._answered_at.get(server, -inf) <= LIVE_S
        }
        candidates = self.hosts if live != self._live else self.hosts & self._lacking
        self._live = live
        self._lacking = {
            host for host in candidates if not (host.is_subscribed_at(live) and host.is_settled)
        }
        return len(self.hosts) - len(self._lacking)

    def _on_answer(self, answer: Answer) -> None:
        if answer.server is not None and answer.is_authoritative:
            self._answered_at[answer.server] = answer.time


class Census:
    """Records how many hosts are subscribed and how many peers they hold, twice a second."""

    def __init__(self, witnesses: Sequence[Host], hosts: Sequence[Host], responders: int) -> None:
        """Each responder that serves a host needs one of the ``witnesses`` in its tenants."""
        self._tallies: list[Tally] = []
        for shard in all_shards(responders):
            if witness := next((w for w in witnesses if shard.has(w.identity.tenant)), None):
                served = [host for host in hosts if shard.has(host.identity.tenant)]
                self._tallies.append(Tally(witness, served))

    def remove(self, host: Host) -> None:
        """Stop counting a host, because it is revoked."""
        for tally in self._tallies:
            tally.hosts.discard(host)

    async def run(self, servers: Sequence[str], record: Callable[[Subscribed], None]) -> None:
        """Record a sample twice a second, until cancelled."""
        while True:
            asked_at = now()
            for tally in self._tallies:
                tally.ask(asked_at, servers)
            await asyncio.sleep(INTERVAL_S)
            # The sample has the time of the questions, since it knows of no later restart.
            peers = [host.active_peers for tally in self._tallies for host in tally.hosts]
            sample = Subscribed(
                time=asked_at,
                hosts=len(peers),
                subscribed=sum(tally.count(now()) for tally in self._tallies),
                peers=sum(peers),
                fewest_peers=min(peers, default=0),
            )
            record(sample)
