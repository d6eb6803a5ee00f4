"""Keeps the packet filter equal to the core's access list, and fails closed if it cannot."""

import asyncio
from contextlib import suppress
from math import inf

from wgmap.addresses import IPNetwork
from wgmap.clock import now
from wgmap.internet import DEFAULT_ROUTES
from wgmap.net.errors import NetworkError
from wgmap_agent.core.agent import Agent
from wgmap_agent.core.problems import Problems
from wgmap_agent.host.firewall.access_filter import REQUIREMENTS, AccessFilter

RETRY_S = 1.0
NO_FILTER = "the access rules cannot be enforced, so this host has no tunnels"
NO_FILTER_FIX = f"they need {REQUIREMENTS}; the agent tries again every second"


class Enforcement:
    """Applies the core's ACL to nftables. Nothing else writes that filter while the agent runs."""

    def __init__(self, agent: Agent, tables: AccessFilter, problems: Problems) -> None:
        self._agent = agent
        self._tables = tables
        self._problems = problems
        self._was_enforced: bool | None = None  # None: the tables are in an unknown state.
        self._retry_at = -inf

    def update(self) -> bool:
        """Apply the core's ACL changes, and return whether packets may be delivered.

        Call this before a packet is delivered, and before an interface gets a peer. After a
        failure, a later call tries again.
        """
        access = self._agent.access
        changed = access.take_changed()
        is_enforced = access.is_enforced
        if is_enforced == self._was_enforced and not (is_enforced and changed):
            return True
        if now() < self._retry_at:
            return False
        try:
            if not is_enforced:
                with suppress(NetworkError):  # The next repair tries again.
                    self._tables.remove()
            elif self._was_enforced:
                self._tables.update(access.grants, changed)
            else:
                identity = self._agent.identity
                self._tables.start(
                    access.grants, self._destinations(), identity.pools, identity.overlay
                )
        except NetworkError as error:
            self._on_failure(error)
            return False
        if self._was_enforced is None:
            self._problems.remove(NO_FILTER)
            self._agent.set_isolated(now(), is_isolated=False)
        self._was_enforced = is_enforced
        return True

    async def repair(self) -> None:
        """Write the tables again if another program has changed them. Raises NetworkError."""
        if not await asyncio.to_thread(self._tables.is_intact):
            self._was_enforced = None
            self.update()

    def count_denied(self) -> int:
        """Return the number of packets that the filter has denied."""
        with suppress(NetworkError):
            return self._tables.count_denied()
        return 0

    def _destinations(self) -> tuple[IPNetwork, ...]:
        """Return the destination prefixes that the ACL filter covers on this host.

        They include its group's, so that a failover needs no new filter, and an exit's default
        routes.
        """
        identity = self._agent.identity
        return identity.with_group + (DEFAULT_ROUTES if identity.is_exit else ())

    def _on_failure(self, error: NetworkError) -> None:
        self._was_enforced = None
        self._retry_at = now() + RETRY_S
        self._problems.add(now(), NO_FILTER, f"{NO_FILTER}: {error}", NO_FILTER_FIX)
        self._agent.set_isolated(now(), is_isolated=True)
