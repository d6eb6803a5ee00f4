"""Has nftables throttle a tenant that sends far more datagrams than its share can serve.

All tenants share the sockets' buffers, and even to discard a datagram the responder must read it. A
control address does not show its tenant, so the firewall gets the addresses of a tenant once that
floods. Normally it has none, and only rate-limits each host.
"""

import asyncio
from typing import NoReturn

from wgmap.clock import now
from wgmap.daemon.log import Logger
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap_cluster.interfaces import firewall
from wgmap_cluster.responder.stream_consumer import StreamConsumer

# Datagrams of one tenant. The firewall passes fewer, so a throttled tenant
# exceeds this only with new addresses, or after the rules were loaded again.
FLOOD_RATE = Rate(per_s=8000.0, burst=12_000)
PAUSE_S = 1.0  # between two calls of nft
_LOG = Logger("responder.floods")


class Floods:
    """Counts the datagrams of each tenant, and throttles those that flood."""

    def __init__(self, consumer: StreamConsumer) -> None:
        self._consumer = consumer
        self._limit = RateLimiter(FLOOD_RATE)
        self._flooded_at: dict[TenantId, float] = {}
        self._has_flood = asyncio.Event()

    def count(self, tenant: TenantId, time_s: float) -> None:
        """Count a received datagram against its tenant's flood limit, even if it is dropped."""
        if tenant != DEFAULT_TENANT and not self._limit.allows(tenant, time_s):
            self._flooded_at[tenant] = time_s
            self._has_flood.set()

    async def run(self) -> NoReturn:
        """Keep the firewall's list of flooding tenants up to date, until cancelled."""
        while True:
            await self._has_flood.wait()
            since = now() - firewall.THROTTLE_S
            self._flooded_at = {tenant: at for tenant, at in self._flooded_at.items() if at > since}
            tables = self._consumer.tables
            addresses = {tenant: tables.control_addresses(tenant) for tenant in self._flooded_at}
            gateways = set[bytes]().union(*map(tables.gateway_addresses, addresses))
            names = ",".join(map(tables.tenant_label, addresses))
            try:
                await firewall.throttle(addresses, gateways, tables.invited)
            except firewall.FirewallError as error:
                _LOG.warning("flooding tenants cannot be throttled", tenants=names, reason=error)
            else:
                _LOG.warning("flooding tenants are throttled", tenants=names)
            await asyncio.sleep(PAUSE_S)
            self._has_flood.clear()
