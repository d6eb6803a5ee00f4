"""Decides which tenants a shared gateway's machine must remove, start and check. It does no I/O.

The machine runs an agent for each tenant that the map servers list, in that tenant's slot.
``supervisor`` passes in the list and what is installed, and carries out the decisions. The two are
compared slot by slot, as ``Version``s, so a new tenant, a crash, an upgrade and a wiped machine are
one case. Start reading at ``Core.starts``.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from wgmap_agent.core.problems import Note

MAX_STARTING = 4  # agents at a time, because each start takes a CPU for a second
START_S = 15.0  # After this time, an agent that does not answer no longer delays the next start.
RETRY_S = 5.0  # between two starts of one tenant
CHECK_S = 10.0  # between two checks of an agent, once its start is over
MAX_SILENCE_S = 60.0  # An agent that answers no check for this long is restarted.
STARTING = "its agent is starting"


class Version(NamedTuple):
    """The tenant that is installed in a slot: its ID, and digests of its files and settings."""

    tenant: str  # the ID; empty if the slot is damaged or half made
    digest: str  # of the files with which its programs were started; empty before that
    certified: str = ""  # from ``files.certified_digest``
    basis: str = ""  # the release, Python and machine's settings with which its programs started


class Start(Enum):
    """The kind of start that a tenant needs: create, update, restart or resume."""

    CREATE = auto()  # its namespace, files and programs
    UPDATE = auto()  # its files and programs
    RESTART = auto()  # the same, because its agent is frozen
    RESUME = auto()  # those of its programs that have ended


@dataclass
class _Tenant:
    wanted: Version
    refusal: str = ""  # the reason why its entry in the list cannot be used
    failure: str = ""  # of its last start
    complaint: str = STARTING  # from its last check
    notes: tuple[Note, ...] = ()  # likewise
    is_starting: bool = False
    started_at: float = -inf
    checked_at: float = -inf
    silent_since: float = inf  # the first unanswered check since its last answer or start

    def can_use(self, installed: Version) -> bool:
        """Return whether a slot may keep its namespace and state for this tenant.

        A tenant can make its entry in the servers' list unusable, and then gets no new files. It
        keeps its old ones only until the software release or a setting of the machine changes.
        """
        if installed.tenant != self.wanted.tenant:
            return False
        if self.refusal:
            return installed.basis == self.wanted.basis
        return installed.certified == self.wanted.certified


class Core:
    """Decides which tenants to start, check and remove on a shared gateway's machine.

    It removes none before it has the map servers' list of tenants.
    """

    def __init__(self) -> None:
        self._tenants: dict[int, _Tenant] = {}
        self._has_list = False

    def on_list(self, wanted: Mapping[int, Version], refusals: Mapping[int, str]) -> None:
        """Adopt the map servers' new list of the tenants that this machine must serve.

        ``refusals`` says, by slot, why a tenant's entry is unusable. Such a tenant keeps what is
        installed until the software release or the machine's settings change.
        """
        known = self._tenants
        self._tenants = {}
        self._has_list = True
        for slot, version in wanted.items():
            tenant = known.get(slot)
            if tenant is None or tenant.wanted.tenant != version.tenant:
                tenant = _Tenant(version)
            tenant.wanted = version
            tenant.refusal = refusals.get(slot, "")
            self._tenants[slot] = tenant

    def removals(self, installed: Mapping[int, Version]) -> list[int]:
        """Return the slots to empty: their tenant is no longer listed, or needs a fresh slot."""
        if not self._has_list:
            return []
        return [
            slot
            for slot, version in installed.items()
            if slot not in self._tenants or not self._tenants[slot].can_use(version)
        ]

    def starts(
        self, now: float, installed: Mapping[int, Version], running: Collection[int]
    ) -> dict[int, Start]:
        """Return the tenants to start now, by slot. One that keeps failing goes last."""
        free_starts = MAX_STARTING - sum(
            tenant.is_starting and now < tenant.started_at + START_S
            for tenant in self._tenants.values()
        )
        starts: dict[int, Start] = {}
        for slot, tenant in sorted(self._tenants.items(), key=lambda item: item[1].started_at):
            start = _needed_start(now, tenant, installed.get(slot), slot in running)
            if (
                start is not None
                and len(starts) < free_starts
                and now >= tenant.started_at + RETRY_S
            ):
                starts[slot] = start
                tenant.started_at = now
                tenant.silent_since = inf
                tenant.is_starting = True
                tenant.complaint = STARTING
                tenant.notes = ()
                tenant.failure = ""
        return starts

    def on_failure(self, slot: int, reason: str) -> None:
        """Record that starting or changing a slot's tenant has failed."""
        if tenant := self._tenants.get(slot):
            tenant.failure = reason
            tenant.is_starting = False

    def checks(self, now: float, installed: Mapping[int, Version]) -> list[int]:
        """Return the slots whose agents must be asked for their status now."""
        return [
            slot
            for slot, tenant in self._tenants.items()
            if slot in installed and (tenant.complaint or now >= tenant.checked_at + CHECK_S)
        ]

    def on_status(
        self, now: float, slot: int, complaint: str, notes: tuple[Note, ...] = ()
    ) -> None:
        """Record an agent's health check. ``complaint`` is empty if it serves its tenant."""
        tenant = self._tenants[slot]
        tenant.checked_at = now
        tenant.silent_since = inf
        tenant.complaint = complaint
        tenant.notes = notes
        tenant.is_starting = False

    def on_silence(self, now: float, slot: int) -> None:
        """Record that a tenant's agent has not answered a health check."""
        tenant = self._tenants[slot]
        tenant.silent_since = min(tenant.silent_since, now)
        tenant.notes = ()
        if not tenant.is_starting or now >= tenant.started_at + START_S:
            tenant.complaint = "its agent does not answer"

    def problem(self, slot: int) -> str:
        """Return the reason why a listed tenant is not served, or an empty string."""
        tenant = self._tenants[slot]
        return tenant.refusal or tenant.failure or tenant.complaint

    def notes(self, slot: int, tenant_id: str) -> tuple[Note, ...]:
        """Return the notes from a tenant's last check; none while its slot is still another's."""
        tenant = self._tenants.get(slot)
        return tenant.notes if tenant and tenant.wanted.tenant == tenant_id else ()


def _needed_start(
    now: float, tenant: _Tenant, installed: Version | None, is_running: bool
) -> Start | None:
    if tenant.refusal:
        return None
    if installed is None:
        return Start.CREATE
    if not tenant.can_use(installed):
        return None  # The slot must be emptied first.
    if installed != tenant.wanted:
        return Start.UPDATE
    if now >= tenant.silent_since + MAX_SILENCE_S:
        return Start.RESTART
    return None if is_running and not tenant.failure else Start.RESUME
