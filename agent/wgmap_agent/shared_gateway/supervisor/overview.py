"""The content of a machine's reports and of its status, kept current by changes. It does no I/O."""

from collections.abc import Mapping

from wgmap.protocol.shared_gateways import LINK_PREFIX, MAX_PROBLEM, SeatReport
from wgmap_agent.core.problems import Note
from wgmap_agent.shared_gateway.supervisor.core import STARTING, Core, TenantStatus
from wgmap_agent.shared_gateway.supervisor.status import MachineStatus, TenantRow


class Overview:
    """What the machine says about itself and its tenants.

    A change of a tenant renews only its own row. An unchanged report or status is the same object
    as the last one, so the caller can tell that at no cost.

    Attributes:
        has_address: Whether the machine has the floating address.
        obstacle: A problem of the machine that keeps all tenants from starting, or "".
        reports_handoffs: Whether the servers record hand-offs. Until then, some may refuse a report
            that names one.
    """

    def __init__(self, core: Core, gateway: str, seat: int) -> None:
        self.has_address = False
        self.obstacle = ""
        self.reports_handoffs = False
        self._core = core
        self._gateway = gateway
        self._seat = seat
        self._statuses: dict[int, TenantStatus] = {}  # by slot
        self._quota_notes: dict[int, Note] = {}  # likewise
        self._rows: dict[int, TenantRow] = {}  # likewise
        self._problems: dict[str, str] = {}  # by tenant ID
        self._handed_off: set[str] = set()  # the IDs of which the list does not say so yet
        self._shown = self._facts()  # in the rows, the report and the status
        self._report: SeatReport | None = None  # None if it must be made anew
        self._status: MachineStatus | None = None  # likewise

    def set_quota_notes(self, notes: Mapping[str, Note]) -> None:
        """Replace the notes about the machine's quotas, which are given by the tenants' links."""
        numbers = {link.removeprefix(LINK_PREFIX): note for link, note in notes.items()}
        former = self._quota_notes
        self._quota_notes = {int(key): note for key, note in numbers.items() if key.isdecimal()}
        for slot in former.keys() | self._quota_notes.keys():
            self._renew(slot, self._statuses.get(slot))

    def report(self) -> SeatReport:
        """Return the machine's report for the map servers, without traffic counters."""
        self._refresh()
        if self._report is None:
            slots = tuple(sorted(self._core.occupied))
            handed_off = tuple(sorted(self._handed_off)) if self.reports_handoffs else ()
            problems = self._problems.copy()
            self._report = SeatReport(problems, {}, slots, self.has_address, handed_off)
        return self._report

    def status(self, problems: list[str]) -> MachineStatus:
        """Return the result of ``wgmap-agent tenants``, with these problems of the machine."""
        self._refresh()
        if self._status is None or self._status.problems != problems:
            rows = list(map(self._rows.__getitem__, sorted(self._rows)))
            self._status = MachineStatus(
                self._gateway, self._seat, self.has_address, problems, rows
            )
        return self._status

    def _facts(self) -> tuple[bool, str, bool]:
        return self.has_address, self.obstacle, self.reports_handoffs

    def _refresh(self) -> None:
        changes = self._core.take_statuses()
        if self.obstacle != self._shown[1]:
            changes = self._statuses | changes
        if self._shown != self._facts():
            self._shown = self._facts()
            self._status = None
            self._report = None
        if changes:
            self._report = None
        for slot, status in changes.items():
            self._renew(slot, status)

    def _renew(self, slot: int, status: TenantStatus | None) -> None:
        former_row = self._rows.pop(slot, None)
        if former := self._statuses.pop(slot, None):
            self._problems.pop(former.tenant.id, None)
            self._handed_off.discard(former.tenant.id)
        if status:
            tenant, worker, problem, notes, is_handed_off = status
            if is_handed_off and not tenant.is_handed_off:
                self._handed_off.add(tenant.id)
            if problem == STARTING:
                problem = self.obstacle or problem
            if problem:
                self._problems[tenant.id] = problem[:MAX_PROBLEM]
            if slot in self._quota_notes:
                notes = (self._quota_notes[slot], *notes)
            self._statuses[slot] = status
            worker_name = worker.name if worker else None
            self._rows[slot] = TenantRow(tenant.name, slot, problem, notes, worker_name)
        if self._rows.get(slot) != former_row:
            self._status = None
