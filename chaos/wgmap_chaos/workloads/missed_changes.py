"""A host that loses every notification, and must learn of its peer's changes by its checks.

Notifications reach all other hosts before a check could, and so would hide a check that confirms an
outdated mapping. Here the peer registers anew, and the *deaf* host checks when no server with a
lease may have the old mapping any more. As soon as it counts the mapping as confirmed, by the check
or by the lookup that follows, that is recorded as an answer with authority. The checker
``staleness`` judges it like any other.
"""

import asyncio
from collections.abc import Callable

from wgmap.clock import now
from wgmap_agent.core.nonces import Purpose
from wgmap_agent.core.settings import Settings
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.history.records import Call, Op, Outcome, eid_key
from wgmap_chaos.workloads.recorded_crowd import RecordedCrowd

WAIT_S = 1.1 * Settings().staleness_s  # from the change to the check
POLL_S = 0.02
CONFIRMATION_S = 3.0  # Then the outcome is unknown.


class MissedChanges:
    """Changes the mapping of one peer, and records what the deaf host holds after its check."""

    def __init__(
        self, calls: RecordedCrowd, deaf: Host, peer: Host, record: Callable[[Call], None]
    ) -> None:
        deaf.is_deaf = True
        self._calls = calls
        self._deaf = deaf
        self._peer = peer
        self._record = record
        self._is_busy = False

    async def miss_one(self) -> None:
        """Make one change and one check, unless the last ones are still under way.

        Two checks within the staleness limit may rightly show the newer mapping first.
        """
        if self._is_busy:
            return
        self._is_busy = True
        try:
            await self._change_and_check()
        finally:
            self._is_busy = False

    async def _change_and_check(self) -> None:
        peer = self._peer.identity
        [eid] = peer.eids
        if self._deaf.mapping_of(peer) is None:
            await self._calls.crowd.look_up(self._deaf, eid, Purpose.CONTACT)
        await self._calls.register(self._peer)
        await asyncio.sleep(WAIT_S)
        begun = now()
        self._deaf.check(begun)
        number = await self._confirmed_number(begun)
        call = Call(
            who=self._deaf.identity.name,
            op=Op.CHECK,
            key=eid_key(eid, peer.tenant),
            outcome=Outcome.UNKNOWN if number is None else Outcome.OK,
            begun=begun,
            ended=None if number is None else now(),
            result=number,
            authoritative=number is not None,
        )
        self._record(call)

    async def _confirmed_number(self, since: float) -> int | None:
        """Wait until the mapping is confirmed anew, and return the number of its registration."""
        while now() < since + CONFIRMATION_S:
            await asyncio.sleep(POLL_S)
            mapping = self._deaf.mapping_of(self._peer.identity)
            if mapping and mapping.confirmed is not None and mapping.confirmed >= since:
                return mapping.endpoints[0].port
        return None
