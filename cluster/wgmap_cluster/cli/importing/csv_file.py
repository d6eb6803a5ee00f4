"""Reads customers with their devices, sites and hosts from a spreadsheet that was saved as CSV.

The header may stand below a title, in German or English, and with any of four separators. A value
that could mean two things is a mistake of its line, and is never guessed.
"""

import csv
import io
import re
from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

from wgmap.addresses import parse_network
from wgmap.errors import ConfigError
from wgmap_cluster.cli.importing.rows import (
    MAX_HOST_NAME,
    MAX_LISTED,
    Mistake,
    Options,
    Plan,
    Row,
    name_of,
)
from wgmap_cluster.cli.times import PassedError, parse_end

SEPARATORS = ",;\t|"
MAX_HEADER_ROW = 30
# Each column, and its other titles. Case, spaces and punctuation do not matter.
COLUMNS = {
    "tenant": "customer, customer number, customer no, customer id, kunde, kundennummer, kundennr,"
    " kunden id, kdnr, mandant",
    "description": "company, customer name, beschreibung, firma, kundenname",
    "name": "device, device name, peer, gerät, gerätename, geraet",
    "kind": "type, art, typ",
    "comment": "note, bemerkung, kommentar, notiz",
    "routes": "route, lan, network, networks, netz, netzwerk",
    "device_key": "key, public key, schlüssel, öffentlicher schlüssel, schluessel",
    "prefixes": "prefix, address, ip, ip address, ip adresse",
    "tags": "tag",
    "exit": "internet",
    "group": "gateway, gruppe",
    "dns": "dns server",
    "endpoint": "endpunkt",
    "mtu": "",
    "owner": "device owner, besitzer",
    "until": "access until, end date, valid until, expires, gültig bis, enddatum",
}
_HOSTS = {"host", "agent"}
_DEVICES = {"", "device", "site", "router", "phone", "gerät", "standort", "handy", "laptop"}
_YES = {"yes", "y", "true", "1", "x", "ja", "j", "wahr"}
_NO = {"no", "n", "false", "0", "-", "nein", "falsch"}
_NONE = {"none", "no", "kein", "keiner", "nein"}
_OF_DEVICES = "device_key", "dns", "endpoint", "mtu", "owner"
_GERMAN_DATE = re.compile(r"([0-9]{2})\.([0-9]{2})\.([0-9]{4})")
_SCIENTIFIC = re.compile(r"[0-9]([.,][0-9]+)?E\+[0-9]+")  # as Excel saves a long number


def _simplify(title: str) -> str:
    return "".join(filter(str.isalnum, title.casefold()))


_BY_TITLE = {
    _simplify(title): column
    for column, titles in COLUMNS.items()
    for title in (column, *filter(None, titles.split(",")))
}


class _Header(NamedTuple):
    line: int
    separator: str
    titles: list[str]

    @property
    def columns(self) -> list[str | None]:
        return [_BY_TITLE.get(_simplify(title)) for title in self.titles]


def read(text: str, options: Options) -> Plan:
    """Return the plan of a CSV file. Raises ConfigError if it has no usable header."""
    header = _find_header(text)
    columns = header.columns
    if "tenant" not in columns and not options.tenant:  # All customers would share one network.
        advice = "rename it to tenant, or give the one tenant of all rows with --tenant"
        raise ConfigError(f"line {header.line}: no column is known to have the customer; {advice}")
    reader = _Reader(options)
    filled: set[int] = set()  # the positions of the columns that have a value
    ended = []  # lines
    for line, cells in _records(text, header.separator, is_strict=True):
        if line <= header.line or not any(cells) or cells == header.titles:
            continue
        if any(cells[len(columns) :]):
            advice = f"put a value that has a {header.separator!r} into quotes"
            reader.plan.mistakes.append(Mistake(line, f"more values than columns; {advice}"))
            continue
        filled.update(position for position, cell in enumerate(cells) if cell)
        values = {column: cell for column, cell in zip(columns, cells, strict=False) if column}
        try:
            reader.add(line, dict.fromkeys(filter(None, columns), "") | values)
        except PassedError:  # A list that is imported every day keeps such rows.
            ended.append(str(line))
        except ValueError as error:
            reader.plan.mistakes.append(Mistake(line, str(error)))
    ignored = [
        title or f"column {position + 1}, which has no title"
        for position, (title, column) in enumerate(zip(header.titles, columns, strict=True))
        if not column and (title or position in filled)
    ]
    if ignored:
        reader.plan.warnings.append(f"these columns are ignored: {', '.join(ignored)}")
    if ended:
        reader.plan.warnings.append(
            f"{len(ended)} rows are left out, because their end date has passed; a peer that exists"
            f" keeps its own date: line {', '.join(ended[:MAX_LISTED])}"
        )
    return reader.plan


def _records(
    text: str, separator: str, *, is_strict: bool = False
) -> Iterator[tuple[int, list[str]]]:
    """Yield each record with its first line. Raises ConfigError."""
    lines = io.StringIO(text, newline="")
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=is_strict)
    line = 1
    try:
        for cells in reader:
            yield line, [cell.strip() for cell in cells]
            line = reader.line_num + 1
    except csv.Error as error:
        raise ConfigError(f"line {line}: {error}; is a quote left open?") from error


def _find_header(text: str) -> _Header:
    """Return the early record, by any separator, in which most cells name a column."""
    start = "".join(islice(io.StringIO(text[: csv.field_size_limit()], newline=""), MAX_HEADER_ROW))
    candidates = [
        _Header(line, separator, cells)
        for separator in SEPARATORS
        for line, cells in _records(start, separator)
    ]
    known = {id(each): list(filter(None, each.columns)) for each in candidates}
    usable = [each for each in candidates if {"tenant", "name"} & set(known[id(each)])]
    if not usable:
        raise ConfigError(
            "this is neither JSON lines, nor a wg0.conf, nor CSV with a header that has a column"
            " tenant or name (docs/customers/import.md)"
        )
    header = max(usable, key=lambda each: (len(set(known[id(each)])), -each.line))
    for column in set(known[id(header)]):
        titles = [title for title in header.titles if _BY_TITLE.get(_simplify(title)) == column]
        if len(titles) > 1:
            both = " and ".join(titles)
            raise ConfigError(
                f"line {header.line}: {both} both mean {column}; rename or delete one"
            )
    return header


class _Reader:
    """Collects the rows, and merges the lines of each tenant."""

    def __init__(self, options: Options) -> None:
        self.plan = Plan()
        self._options = options
        self._tenants: dict[str, tuple[Row, str]] = {}  # with the name as it was first typed

    def add(self, line: int, values: dict[str, str]) -> None:
        """Add the rows of one line. Raises ValueError."""
        tenant = self._tenant(line, values)
        if not values.get("name"):
            if any(values.get(column) for column in COLUMNS.keys() - {"tenant", "description"}):
                raise ValueError("name: is required")
            return
        row = self._peer(line, values)
        row.fields["tenant"] = tenant.name
        tenant.fields["peers"] += 1
        networks = (*tenant.fields["networks"], *_networks(values, "routes"))
        tenant.fields["networks"] = list(dict.fromkeys(networks))
        tenant.fields["gateway_exit"] |= row.kind == "device" and row.fields["exit"]
        self.plan.rows.append(row)

    def _tenant(self, line: int, values: dict[str, str]) -> Row:
        typed = values.get("tenant") or self._options.tenant
        if not typed:
            raise ValueError("tenant: is empty; repeat it in each line, also of merged cells")
        if _SCIENTIFIC.fullmatch(typed):
            raise ValueError(f"tenant: the spreadsheet has rounded {typed}; format it as text")
        name = _named("tenant", typed).lower()
        if name not in self._tenants:
            fields = {"name": name, "networks": [], "gateway_exit": False, "peers": 0}
            self._tenants[name] = Row(line, "tenant", fields), typed
            self.plan.rows.append(self._tenants[name][0])
        row, first = self._tenants[name]
        if typed.casefold() != first.casefold():
            raise ValueError(f"tenant: {typed} and {first} in line {row.line} both become {name}")
        description = " ".join(values.get("description", "").split())
        if description and row.fields.setdefault("description", description) != description:
            raise ValueError(
                f"description: an earlier line gives tenant {name} another; the text of a single"
                " peer belongs in a column comment"
            )
        return row

    def _peer(self, line: int, values: dict[str, str]) -> Row:
        kind = values.get("kind", "").casefold()
        if kind not in _HOSTS | _DEVICES:
            raise ValueError(f"kind: {kind!r:.40} is neither device, site nor host")
        typed = values["name"]
        name = _named("name", typed, is_host=kind in _HOSTS)
        fields: dict[str, Any] = {
            "name": name,
            "description": " ".join(values.get("comment", "").split()) or (typed != name) * typed,
            "tags": _split(values.get("tags", "")),
            "prefixes": _networks(values, "prefixes"),
        }
        if values.get("group"):
            fields["group"] = values["group"]
        if values.get("until"):
            fields["until"] = _end_date(values["until"])
        if kind in _HOSTS:
            return Row(line, "host", self._host_fields(fields, values))
        return Row(line, "device", self._device_fields(fields, values), wants_file=True)

    def _host_fields(self, fields: dict[str, Any], values: dict[str, str]) -> dict[str, Any]:
        if misplaced := [column for column in _OF_DEVICES if values.get(column)]:
            raise ValueError(f"{misplaced[0]}: is only for a device")
        if _flag(values, default=False):
            raise ValueError("exit: a host chooses its exit itself, with wgmap-agent exit-node")
        routes = _networks(values, "routes")
        if routes and not fields["prefixes"]:
            raise ValueError("a host with a LAN needs its own address too, in a column address")
        return fields | {"prefixes": fields["prefixes"] + routes, "valid_s": self._options.valid_s}

    def _device_fields(self, fields: dict[str, Any], values: dict[str, str]) -> dict[str, Any]:
        fields["routes"] = _networks(values, "routes")
        fields["exit"] = _flag(values, default=self._options.exit)
        if values.get("dns", "").casefold() in _NONE:
            fields["no_dns"] = True
        else:
            fields["dns"] = _split(values.get("dns", ""))
        if values.get("device_key"):
            # A spreadsheet takes a key that begins with + for a formula, unless a quote is before.
            fields["key"] = values["device_key"].removeprefix("'")
        fields |= {column: values[column] for column in ("endpoint", "owner") if values.get(column)}
        if mtu := values.get("mtu"):
            fields["mtu"] = int(mtu) if mtu.isascii() and mtu.isdigit() and len(mtu) < 9 else mtu
        return fields


def _named(column: str, typed: str, *, is_host: bool = False) -> str:
    try:
        return name_of(typed, MAX_HOST_NAME) if is_host else name_of(typed)
    except ValueError as error:
        raise ValueError(f"{column}: {error}") from None


def _end_date(cell: str) -> str:
    """Convert a date to RFC 3339. A duration would mean another date in each repetition."""
    text = _GERMAN_DATE.sub(r"\3-\2-\1", cell)
    if not re.match("[0-9]{4}-", text):
        raise ValueError(f"until: {cell!r:.40} is not like 2027-01-15 or 15.01.2027")
    try:
        return parse_end(text)
    except PassedError:
        raise
    except ValueError as error:
        raise ValueError(f"until: {error}") from None


def _split(cell: str) -> list[str]:
    return re.findall(r"[^\s,;]+", cell)


def _networks(values: dict[str, str], column: str) -> list[str]:
    try:
        return [str(parse_network(each)) for each in _split(values.get(column, ""))]
    except ValueError as error:
        raise ValueError(f"{column}: {error}") from None


def _flag(values: dict[str, str], *, default: bool) -> bool:
    word = values.get("exit", "").casefold()
    if word and word not in _YES | _NO:
        raise ValueError(f"exit: {word!r:.40} is neither yes nor no")
    return word in _YES if word else default
