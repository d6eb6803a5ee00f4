"""Answers hosts that search for the cluster's current servers (``wgmap.protocol.search``)."""

from collections import Counter

from wgmap.addresses import IPAddress
from wgmap.limits.limit import Limit
from wgmap.limits.sources import source_of
from wgmap.limits.token_bucket import Rate
from wgmap.protocol import search
from wgmap.protocol.cluster_key import ClusterKey, KeyLink
from wgmap_cluster.membership.endpoints import invited_server
from wgmap_cluster.responder.stream_consumer import StreamConsumer
from wgmap_cluster.state.cluster_keys import usable_key

# An answer costs about 0.1 ms, most of it for the signature.
TOTAL_RATE = Rate(per_s=1000.0, burst=500)
SOURCE_RATE = Rate(per_s=50.0, burst=200)  # Many hosts may be behind one NAT.


class Searches:
    """Answers hosts' searches for map servers from the tables; its only state is rate limits."""

    def __init__(self, consumer: StreamConsumer, counters: Counter[str]) -> None:
        self._consumer = consumer
        self._counters = counters
        self._limit = Limit(SOURCE_RATE, TOTAL_RATE)

    def answer(self, data: bytes, source: IPAddress, now: float) -> bytes | None:
        """Return the answer to a datagram on the control port, or None if it gets none."""
        query = None if self._consumer.is_removed else search.read_query(data, self._find_key)
        if query is None:  # A sender that knows no key must not use up the limits.
            self._counters["search.rejected"] += 1
            return None
        if not self._limit.allows(source_of(source), now):
            self._counters["search.limited"] += 1
            return None
        answer = self._build_answer(query, now)
        self._counters["search.answered" if answer else "search.withheld"] += 1
        return answer

    def _find_key(self, number: int) -> ClusterKey | None:
        row = self._consumer.tables.cluster_keys.get(number)
        return None if row is None else ClusterKey(row.number, row.public)

    def _build_answer(self, query: search.Query, now: float) -> bytes | None:
        tables = self._consumer.tables
        # Key links are valid whatever this server has missed, and expose a former server's forgery.
        if rows := tables.cluster_keys_after(query.key.number, search.MAX_LINKS_PER_PAGE):
            links = (KeyLink(ClusterKey(row.number, row.public), row.signature) for row in rows)
            return search.answer_with_links(query, links)
        key = usable_key(tables)
        # Without a lease, this server may have been removed without learning of it.
        if key is None or not self._consumer.is_authoritative(now):
            return None
        servers = [invited_server(tables.servers[name]) for name in sorted(tables.servers)]
        return search.answer_with_servers(query, key.secret, servers)
