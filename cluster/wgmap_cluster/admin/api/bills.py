"""Finds the rows of a month's bill in the state, and writes them as CSV for a spreadsheet."""

import csv
import io
import re
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from heapq import merge
from operator import attrgetter
from typing import Annotated, NamedTuple, TypeAlias

from pydantic import StringConstraints

from wgmap.config import explained
from wgmap.identifiers import TenantId
from wgmap_cluster.state import billing
from wgmap_cluster.state.rows import DeletedTenant, MonthUsage, Tenant
from wgmap_cluster.state.state import State

CSV = "text/csv"
BYTE_ORDER_MARK = "\ufeff"  # Without it, Excel reads the file in the machine's own code page.
CSV_COLUMNS = (
    *("month", "tenant", "description", "to_bill", "hosts", "devices", "deleted", "instance_id"),
    *("gateway_in", "gateway_out", "host_in", "host_out", "relay_in", "relay_out"),
    *("exit_in", "exit_out", "other_in", "other_out", "since"),
)
# Where a spreadsheet could begin a formula. One that expects semicolons splits a text at each.
_FORMULA = re.compile(r"""(^|;)(?=[\s"]*[=+\-@\uff1d\uff0b\uff0d\uff20])""")

MonthName: TypeAlias = Annotated[
    str,
    StringConstraints(pattern="^[2-9][0-9]{3}-(0[1-9]|1[0-2])$"),
    explained("must be a month, such as 2026-12"),
]


class Customer(NamedTuple):
    """A present or a deleted tenant."""

    number: TenantId
    name: str
    description: str
    row: Tenant | DeletedTenant

    @classmethod
    def of(cls, row: Tenant | DeletedTenant) -> "Customer":
        """Return the customer of a row."""
        number = row.number if isinstance(row, Tenant) else row.tenant
        return cls(number, row.name, row.description, row)

    def months(self, state: State) -> tuple[MonthUsage, ...]:
        """Return its stored months, the oldest first."""
        if isinstance(self.row, Tenant):
            return billing.months_of(state, self.row)
        return billing.decode_months(self.row.months)


def parse_month(name: MonthName) -> int:
    """Convert ``2026-12`` to the number of ``rows.Month``."""
    year, month = map(int, name.split("-"))
    return 12 * year + month - 1


def format_month(month: int) -> str:
    """Convert the number of ``rows.Month`` to ``2026-12``."""
    return f"{month // 12}-{month % 12 + 1:02}"


def counted_since(state: State, month: int) -> str:
    """Return the time from which a month has all usage: its start, unless counting began later."""
    start = datetime(month // 12, month % 12 + 1, 1, tzinfo=UTC)
    calendar = state.cluster.calendar
    began = datetime.fromtimestamp(calendar.since_s if calendar else 0, UTC)
    is_first_month = (began.year, began.month) == (start.year, start.month)
    return (began if is_first_month else start).isoformat()


def stored_months(state: State) -> list[int]:
    """Return the months of the cluster, the oldest first. The default tenant has had them all."""
    default = next(state.tenants_after(None))
    return [usage.month for usage in billing.months_of(state, default)]


def all_customers(state: State, after: TenantId | None) -> Iterator[Customer]:
    """Yield the present and the deleted tenants above an instance ID, in the order of those."""
    deleted = [row for row in state.deleted_tenants.values() if after is None or row.tenant > after]
    deleted.sort(key=attrgetter("tenant"))
    both = map(Customer.of, deleted), map(Customer.of, state.tenants_after(after))
    return merge(*both, key=attrgetter("number"))


def csv_header() -> str:
    """Return the beginning of a CSV file."""
    return BYTE_ORDER_MARK + ",".join(CSV_COLUMNS) + "\r\n"


def csv_lines(views: Iterable[Mapping[str, object]]) -> str:
    """Return lines of CSV (RFC 4180). An apostrophe precedes a text that looks like a formula."""
    lines = io.StringIO()
    csv.writer(lines).writerows([_cell(view[column]) for column in CSV_COLUMNS] for view in views)
    return lines.getvalue()


def _cell(value: object) -> object:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return _FORMULA.sub(r"\1'", value) if isinstance(value, str) else value
