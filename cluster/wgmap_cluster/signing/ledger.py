"""The ledger, the signer's CA database in SQLite: settings, peers and all valid certificates.

The signer does not trust the map servers, so it needs its own record of which names and prefixes it
has given to whom. A certificate is valid until the *floor*, the lowest accepted serial number,
rises above its own. It stays here for that long, even if its peer is gone or a server refused it,
because a server may have kept it. All queries for one signature use an index.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec import Struct

from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, TenantId
from wgmap.protocol.trust import Certificate
from wgmap_cluster.state.prefixes import around, host, last_address

_PRAGMAS = "PRAGMA synchronous = EXTRA; PRAGMA foreign_keys = ON;"
_SCHEMA = """
BEGIN IMMEDIATE;
CREATE TABLE IF NOT EXISTS variables (name TEXT PRIMARY KEY, value);
CREATE TABLE IF NOT EXISTS peers (
    number INTEGER PRIMARY KEY, name TEXT COLLATE NOCASE UNIQUE, former_name TEXT COLLATE NOCASE,
    in_group INTEGER, is_gateway INTEGER, serial INTEGER UNIQUE, entry BLOB
);
CREATE INDEX IF NOT EXISTS peers_by_former_name ON peers (former_name);
CREATE INDEX IF NOT EXISTS peers_by_group ON peers (in_group);
CREATE INDEX IF NOT EXISTS gateways ON peers (is_gateway);
CREATE TABLE IF NOT EXISTS certificates (serial INTEGER PRIMARY KEY, peer INTEGER, name TEXT);
CREATE TABLE IF NOT EXISTS claims (
    serial INTEGER REFERENCES certificates ON DELETE CASCADE, position BLOB, prefix BLOB,
    PRIMARY KEY (serial, position)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS claims_by_position ON claims (position);
CREATE TABLE IF NOT EXISTS names (name TEXT, peer INTEGER, since INTEGER, PRIMARY KEY (name, peer));
CREATE TABLE IF NOT EXISTS endings (name TEXT COLLATE NOCASE PRIMARY KEY, serial INTEGER);
COMMIT;
"""
_CLAIMS = """
SELECT prefix, peer, certificates.name, number IS NOT NULL
FROM claims JOIN certificates USING (serial) LEFT JOIN peers USING (serial) WHERE position
"""


class Settings(Struct, frozen=True):
    """The tenant's settings, as ``wgmap trust init`` has recorded them."""

    tenant: str
    overlay: tuple[PackedPrefix, ...]
    pool: tuple[PackedPrefix, ...]
    domain: str = ""
    fence: str = ""  # the key of the tag whose values keep peers apart
    instance_id: TenantId = DEFAULT_TENANT  # Unlike the name, it never passes to another tenant.


class LedgerEntry(Struct, frozen=True):
    """A peer's record in the ledger: the operator's settings for it, and its newest certificate."""

    certificate: Certificate
    number: int = 0  # the serial of its first certificate
    group: int = 0  # the number of its group
    is_gateway: bool = False
    uses_exit: bool = False  # for a device's file
    delivered: int = 0  # the serial of the last certificate that the servers have accepted
    former_name: str = ""  # until the servers have accepted a new name
    invited_until: float = 0  # Unix time; 0 once its host is known to have joined
    own_key: bytes = b""  # the last certified key from a host's proof, not from an invitation
    withdrawn: tuple[str, ...] = ()  # the values taken out of its certificate since ``delivered``
    file_options: dict[str, Any] = {}  # of a device, as ``device_file.OptionsView``

    @property
    def name(self) -> str:
        """The peer's name, as its certificate has it."""
        return self.certificate.name


class Claim(NamedTuple):
    """A prefix that a valid certificate assigns to a peer."""

    prefix: PackedPrefix
    peer: int
    name: str
    is_current: bool  # False if the peer is gone, or has another certificate


class Ledger:
    """A connection to the signer's SQLite database. All methods raise sqlite3.Error."""

    def __init__(self, path: Path | None = None) -> None:
        """Open or create the ledger's database. Without a path, it is in memory.

        One in memory may be closed by a finalizer, which runs in any thread.
        """
        self.database = sqlite3.connect(
            path or ":memory:", isolation_level=None, timeout=60, check_same_thread=path is not None
        )
        try:
            is_complete = self._value("SELECT 1 FROM sqlite_master WHERE name = 'endings'")
            self.database.executescript(_PRAGMAS if is_complete else _PRAGMAS + _SCHEMA)
        except sqlite3.Error:
            self.close()
            raise

    def close(self) -> None:
        """Close the connection."""
        self.database.close()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit all changes of the block atomically. A nested block commits with the outer one.

        If a nested block fails, only its own changes are undone.
        """
        if self.database.in_transaction:
            self.database.execute("SAVEPOINT nested")
            try:
                yield
            except BaseException:
                if self.database.in_transaction:  # A full disk has undone everything.
                    self.database.execute("ROLLBACK TO nested")
                    self.database.execute("RELEASE nested")
                raise
            self.database.execute("RELEASE nested")
            return
        self.database.execute("BEGIN IMMEDIATE")
        with self.database:
            yield

    @property
    def has_settings(self) -> bool:
        """Whether ``wgmap trust init`` has completed."""
        return bool(self._variable("settings"))

    @property
    def settings(self) -> Settings:
        """The settings of the tenant."""
        return msgspec.msgpack.decode(self._variable("settings"), type=Settings)

    def set_settings(self, settings: Settings) -> None:
        """Replace the settings, for all later certificates."""
        self._set_variable("settings", msgspec.msgpack.encode(settings))

    @property
    def serial(self) -> int:
        """The highest serial number of any certificate so far."""
        return int(self._variable("serial"))

    def raise_serial(self, serial: int) -> None:
        """Record that a certificate's serial number has been used."""
        self._set_variable("serial", max(serial, self.serial))

    @property
    def floor(self) -> int:
        """The lowest serial number that is valid; older certificates are revoked."""
        return int(self._variable("floor"))

    def raise_floor(self, floor: int) -> None:
        """Raise the lowest valid serial number, and delete older certificates but current ones."""
        if floor <= self.floor:
            return
        self._set_variable("floor", floor)
        self.database.execute("DELETE FROM endings WHERE serial < ?", (floor,))
        self.database.execute(
            "DELETE FROM certificates WHERE serial < ?"
            " AND serial NOT IN (SELECT serial FROM peers)",
            (floor,),
        )
        self.database.execute("DELETE FROM names WHERE peer NOT IN (SELECT peer FROM certificates)")

    def last_host_number(self, group: int) -> int:
        """Return the host part of the last address assigned from a pool, as a number.

        The pool is that of ``group``, or with 0 the tenant's.
        """
        return int(self._variable(f"pool {group}"))

    def set_last_host_number(self, group: int, number: int) -> None:
        """Record the host part of a pool's last assigned address, where the next search starts."""
        self._set_variable(f"pool {group}", number)

    def find(self, name: str) -> LedgerEntry | None:
        """Return the peer with a name, or with that former name while a rename is pending."""
        found = self._entries("name = ?", name) or self._entries("former_name = ?", name)
        return next(iter(found), None)

    def entry(self, number: int) -> LedgerEntry | None:
        """Return the ledger's record of the peer with this number."""
        return next(iter(self._entries("number = ?", number)), None)

    def entries(self) -> list[LedgerEntry]:
        """Return all peers."""
        return self._entries("TRUE")

    def in_group(self, group: int) -> list[LedgerEntry]:
        """Return the members and the devices of a group."""
        return self._entries("in_group = ?", group)

    def gateways(self) -> list[LedgerEntry]:
        """Return the groups that have a gateway key."""
        return self._entries("is_gateway = 1")

    def put(self, entry: LedgerEntry) -> None:
        """Store a peer in place of any with its number or name, and record its certificate."""
        serial = entry.certificate.serial
        keys = entry.number, entry.name, entry.former_name or None, entry.group, entry.is_gateway
        row = *keys, serial, msgspec.msgpack.encode(entry)
        claims = [(serial, _position(prefix), prefix) for prefix in entry.certificate.prefixes]
        with self.transaction():
            self.database.execute("REPLACE INTO peers VALUES (?, ?, ?, ?, ?, ?, ?)", row)
            self.database.execute(
                "INSERT OR IGNORE INTO certificates VALUES (?, ?, ?)",
                (serial, entry.number, entry.name),
            )
            self.database.execute(
                "INSERT OR IGNORE INTO names VALUES (?, ?, ?)", (entry.name, entry.number, serial)
            )
            self.database.executemany("INSERT OR IGNORE INTO claims VALUES (?, ?, ?)", claims)
            self.raise_serial(serial)

    def remove(self, number: int) -> None:
        """Delete a peer's record. Its certificates stay on record until the floor passes them."""
        self.database.execute("DELETE FROM peers WHERE number = ?", (number,))

    def note_ending(self, name: str, serial: int) -> None:
        """Record that a named peer was revoked or deleted, with certificates up to a serial."""
        self.database.execute("REPLACE INTO endings VALUES (?, ?)", (name, serial))
        self.raise_serial(serial)

    def ending(self, name: str) -> int:
        """Return the serial number at which a name's peer was revoked or deleted, or 0."""
        return int(self._value("SELECT serial FROM endings WHERE name = ?", name))

    def peer_of(self, serial: int) -> int:
        """Return the number of the peer for which a certificate was signed, or 0."""
        return int(self._value("SELECT peer FROM certificates WHERE serial = ?", serial))

    def peer_named(self, name: str, serial: int) -> int:
        """Return the number of the peer that had a name at a serial, even below the floor, or 0."""
        query = "SELECT peer FROM names WHERE name = ? AND since <= ? ORDER BY since DESC"
        return int(self._value(query, name, serial))

    def claims(self, prefix: PackedPrefix) -> list[Claim]:
        """Return the certified prefixes that overlap a prefix: wider ones, then its subnets."""
        wider = [_position(around(prefix[1:], length)) for length in range(prefix[0])]
        marks = ",".join("?" * len(wider))
        inside = _position(prefix), _position(host(last_address(prefix)))
        rows = self.database.execute(f"{_CLAIMS} IN ({marks})", wider).fetchall()
        rows += self.database.execute(f"{_CLAIMS} BETWEEN ? AND ?", inside)
        return [Claim(*row) for row in rows]

    def _entries(self, condition: str, *values: object) -> list[LedgerEntry]:
        query = f"SELECT entry FROM peers WHERE {condition}"  # noqa: S608  # a literal of this class
        rows = self.database.execute(query, values)
        return [msgspec.msgpack.decode(data, type=LedgerEntry) for (data,) in rows]

    def _value(self, query: str, *values: object) -> Any:
        rows = self.database.execute(query, values).fetchall()
        return rows[0][0] if rows else 0

    def _variable(self, name: str) -> Any:
        return self._value("SELECT value FROM variables WHERE name = ?", name)

    def _set_variable(self, name: str, value: int | bytes) -> None:
        self.database.execute("REPLACE INTO variables VALUES (?, ?)", (name, value))


def _position(prefix: PackedPrefix) -> bytes:
    """Return a prefix's sort key (family, address, length), so that its subnets follow it."""
    return bytes((len(prefix),)) + prefix[1:] + prefix[:1]
