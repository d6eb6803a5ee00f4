"""The commands of the replicated log: their fields, their bytes, and what comes of them.

A command is one byte, the first version that reads it, and a msgpack array ``[number, fields...]``.
An older server stops at a newer command: if it passed it by, it would differ from the others for
ever. So whoever adds a command gives it ``SINCE``; a field that is added comes last, has a
default, and is named in ``ADDED``: with its default older servers read the command as before.
The same holds for rows and for the structs inside commands and rows: each has its own ``ADDED``.

Addresses and prefixes are judged before a command is proposed, where people get an error; here
only their form is checked, for all servers must decide alike.
"""

from collections.abc import Iterable
from contextlib import suppress
from enum import StrEnum
from functools import cache, reduce
from hashlib import sha256
from operator import or_
from typing import Annotated, Any, ClassVar, NamedTuple, get_args

import msgspec
from msgspec import Meta, Struct

from wgmap_cluster.log.interface import MAX_COMMAND_BYTES
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.prefixes import MAX_PREFIXES, Prefix, Prefixes, is_prefix
from wgmap_cluster.state.rows import (
    MAX_LOCATORS,
    Address,
    Key,
    Locator,
    Long,
    Name,
    Nonce,
    Row,
    Server,
    Word,
    unpack,
)

VERSION = 1  # the newest that this server reads
MAX_SERVERS = 32
MAX_ENROLLED = 500  # peers in one command: a few ms to apply
MAX_TUNNELS = 8  # of one invitation: so many hosts can join by it in the same moment
MAX_BATCH = 2048  # peers in one Seen or Expire

Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
Time = Annotated[float, Meta(ge=0, le=2**52)]  # of the replicated clock
Text = Annotated[str, Meta(max_length=256)]


class CommandError(ValueError):
    """Bytes that are no command, or a command that is too large."""


class NewerCommandError(Exception):
    """A command, or rows that commands made, of a version that this server does not read."""


def check(
    addresses: Iterable[bytes] = (), prefixes: Iterable[bytes] = (), keys: Iterable[bytes] = ()
) -> None:
    """See to it that these are what they are called, or b"" for none; raises ValueError."""
    if not {0, 4, 16}.issuperset(map(len, addresses)):
        raise ValueError("not an address")
    if not {0, 32}.issuperset(map(len, keys)):
        raise ValueError("not a key")
    if not all(map(is_prefix, prefixes)):
        raise ValueError("not a prefix")


def check_server(server: Server) -> None:
    """See to it that a server has addresses and keys; raises ValueError."""
    addresses = server.underlay, server.mesh_address, server.control_address
    check(addresses, keys=(server.mesh_key, server.control_key))
    if not all(addresses):
        raise ValueError("a server without an address")


class Origin(Struct, frozen=True, array_like=True):
    """Who asked, for the audit trail: the server that was asked, the operator, its wall clock."""

    server: Name
    operator: Text
    wall: Text


class Command(Struct, frozen=True, array_like=True):
    """A command; its fields say what it asks for."""

    SINCE: ClassVar[int] = 1
    ADDED: ClassVar[dict[str, int]] = {}


class Bootstrap(Command, frozen=True, tag=1):
    """Found the cluster; takes effect only on an empty state."""

    cluster_id: Annotated[bytes, Meta(min_length=16, max_length=16)]
    control_prefix: Prefix
    overlay: Prefixes
    servers: Annotated[tuple[Server, ...], Meta(max_length=MAX_SERVERS)]
    origin: Origin

    def __post_init__(self) -> None:
        """Check the form."""
        check(prefixes=(self.control_prefix, *self.overlay))
        for one in self.servers:
            check_server(one)


class NewPeer(Struct, frozen=True, array_like=True):
    """A peer to enrol: by its control key, or a plain LISP client by its address."""

    name: Name
    instance: Word
    spec: PeerSpec
    control_key: Key = b""
    control_address: Address = b""  # only without a key, from which it is otherwise derived

    def __post_init__(self) -> None:
        """Check the form."""
        check(addresses=(self.control_address,), keys=(self.control_key,))
        self.spec.validate()


class Enrol(Command, frozen=True, tag=2):
    """Enrol all of these peers, or none; those that are there already with these values stay."""

    peers: Annotated[tuple[NewPeer, ...], Meta(max_length=MAX_ENROLLED)]
    origin: Origin


class SetPeer(Command, frozen=True, tag=3):
    """Replace the name, control key and settings of a peer; with ``if_match`` only at a revision.

    The sender merges an operator's changes into the values that it has read, and passes their
    revision. It names the peer by number, because by then a name may belong to another peer.

    A new control key removes the peer's mappings and its last nonce. A new name affects neither.
    """

    number: Long
    name: Name
    control_key: Key
    spec: PeerSpec
    origin: Origin
    if_match: Long | None = None

    def __post_init__(self) -> None:
        """Check the form."""
        check(keys=(self.control_key,))
        self.spec.validate()


class Revoke(Command, frozen=True, tag=4):
    """Revoke a peer permanently; its name stays reserved.

    With ``if_match`` it takes effect on that revision only; who is revoked already, stays so.
    """

    name: Name
    origin: Origin
    if_match: Long | None = None


class Offer(Struct, frozen=True, gc=False, array_like=True):
    """A mapping to register: a prefix, locators in its peer's order, a TTL (0 withdraws)."""

    prefix: Prefix
    locators: Annotated[tuple[Locator, ...], Meta(max_length=MAX_LOCATORS)]
    ttl_minutes: Word


class Register(Command, frozen=True, tag=5):
    """A peer's Map-Register, with the locators that were accepted."""

    control_address: Address  # the source address, which the control tunnel proves
    nonce: Nonce
    instance: Word
    data_key: Key  # b"" for a plain LISP client
    offers: Annotated[tuple[Offer, ...], Meta(max_length=MAX_PREFIXES)]

    def __post_init__(self) -> None:
        """Check the form."""
        prefixes = [offer.prefix for offer in self.offers]
        addresses = [at.address for offer in self.offers for at in offer.locators]
        check(addresses, prefixes, (self.data_key,))

    def digest(self) -> bytes:
        """Return 16 bytes that are equal where the same is registered again."""
        offers = sorted(self.offers, key=lambda one: one.prefix)
        content = msgspec.msgpack.encode((self.instance, self.data_key, offers))
        return sha256(content).digest()[:16]


class Renew(Command, frozen=True, tag=6):
    """Peers that repeated their register since the last batch."""

    peers: Annotated[tuple[Long, ...], Meta(max_length=MAX_BATCH)]


class Expire(Command, frozen=True, tag=7):
    """Set the clock, and take the mappings of those of these peers whose grace is over then."""

    clock: Time
    peers: Annotated[tuple[Long, ...], Meta(max_length=MAX_BATCH)] = ()


class SetServer(Command, frozen=True, tag=8):
    """Add a map server, or change what is known of one."""

    server: Server
    origin: Origin

    def __post_init__(self) -> None:
        """Check the form."""
        check_server(self.server)


class RemoveServer(Command, frozen=True, tag=9):
    """Take a map server out of the set; the last one stays."""

    name: Name
    origin: Origin


class SetInstance(Command, frozen=True, tag=10):
    """Set values of an instance; None leaves a field, empty or 0 means the default.

    With ``if_match`` it takes effect on the values of that tag only (``instances.tag``).
    """

    instance: Word
    origin: Origin
    overlay: Prefixes | None = None
    max_mappings: Word | None = None
    early_packets: bool | None = None
    if_match: Long | None = None
    pool: Prefixes | None = None

    def __post_init__(self) -> None:
        """Check the form."""
        check(prefixes=(*(self.overlay or ()), *(self.pool or ())))


class RestoreBegin(Command, frozen=True, tag=11):
    """Begin to restore a backup into a cluster that is empty, or continue with the same one."""

    digest: Digest  # SHA-256 of what is restored
    control_prefix: Prefix  # must be this cluster's: control addresses come from it
    origin: Origin


class RestoreRows(Command, frozen=True, tag=12):
    """Put one piece of a backup in; pieces count from 1, and each takes effect once."""

    digest: Digest
    number: Word
    rows: bytes  # a msgpack array of rows


class RestoreEnd(Command, frozen=True, tag=13):
    """End a restore, once all its pieces are in."""

    digest: Digest
    pieces: Word
    detail: Text
    origin: Origin


class Note(Command, frozen=True, tag=14):
    """Leave a row in the audit trail of what changes nothing else (a backup was taken)."""

    action: Text
    subject: Text
    detail: Text
    origin: Origin


class Invite(Command, frozen=True, tag=15):
    """Let hosts join by themselves; the fields are those of the row."""

    id: Name
    name: Text
    instance: Word
    spec: PeerSpec
    keys: Annotated[tuple[Key, ...], Meta(min_length=1, max_length=MAX_TUNNELS)]
    valid_s: Time
    uses: Annotated[int, Meta(ge=1, lt=1 << 32)]
    replaces: bool
    origin: Origin

    def __post_init__(self) -> None:
        """Check the form."""
        check(keys=self.keys)
        self.spec.validate()


class Join(Command, frozen=True, tag=16):
    """Enrol the host that has this key, by an invitation: name, addresses and count in one."""

    invitation: Name
    control_key: Annotated[bytes, Meta(min_length=32, max_length=32)]
    host: Name  # what it calls itself
    origin: Origin


class Withdraw(Command, frozen=True, tag=17):
    """End an invitation; who has joined by it, stays."""

    invitation: Name
    origin: Origin


AnyCommand: Any = reduce(or_, Command.__subclasses__())  # the union of all of the above
_DECODER: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(AnyCommand)


def version_of(value: Struct) -> int:
    """Return the first version that reads a command or a row without losing any part of it."""
    kind = type(value)
    version: int = getattr(kind, "SINCE", 1)
    for name, added_in in getattr(kind, "ADDED", {}).items():
        if getattr(value, name) != _default(kind, name):
            version = max(version, added_in)
    for name in _nesting_fields(kind):
        version = max(version, _version_of_nested(getattr(value, name)))
    if isinstance(value, RestoreRows):
        with suppress(ValueError):  # Every version refuses bytes that are no rows.
            version = max(version, version_of_rows(unpack(value.rows)))
    return version


def version_of_rows(rows: Iterable[Row]) -> int:
    """Return the first version that reads all of these rows."""
    return max(map(version_of, rows), default=1)


def _version_of_nested(value: object) -> int:
    if isinstance(value, Struct):
        return version_of(value)
    if isinstance(value, dict):
        return _version_of_nested(tuple(value.items()))
    if isinstance(value, tuple | list | set | frozenset):
        return max(map(_version_of_nested, value), default=1)
    return 1


@cache
def _default(kind: type[Struct], name: str) -> object:
    return next(field.default for field in msgspec.structs.fields(kind) if field.name == name)


@cache
def _nesting_fields(kind: type[Struct]) -> tuple[str, ...]:
    """Return the names of the fields that can contain structs; the others need no visit."""
    fields = msgspec.structs.fields(kind)
    return tuple(field.name for field in fields if _mentions_struct(field.type))


def _mentions_struct(annotation: object) -> bool:
    if isinstance(annotation, type) and issubclass(annotation, Struct):
        return True
    return any(map(_mentions_struct, get_args(annotation)))


def require_readable(version: int, subject: str) -> None:
    """Raise NewerCommandError if ``subject``, such as "a snapshot", has too new a version."""
    if version > VERSION:
        raise NewerCommandError(
            f"{subject} of version {version}; this server reads up to {VERSION}:"
            " start the release that wrote it"
        )


def encode(command: Command) -> bytes:
    """Write a command; raises CommandError where it is larger than the log takes."""
    data = bytes((version_of(command),)) + msgspec.msgpack.encode(command)
    if len(data) > MAX_COMMAND_BYTES:
        raise CommandError(f"{type(command).__name__}: {len(data)} bytes are too many")
    return data


def decode(data: bytes) -> Command:
    """Read a command; raises CommandError saying what is wrong with it, or NewerCommandError."""
    if data:
        require_readable(data[0], "a command")
    try:
        return _DECODER.decode(memoryview(data)[1:])
    except msgspec.DecodeError as error:
        raise CommandError(str(error)) from error


# What comes of a command.


class Reason(StrEnum):
    """Why a command was refused."""

    BAD_COMMAND = "bad command"
    NOT_EMPTY = "the cluster exists already"
    NOT_FOUNDED = "the cluster is not bootstrapped yet"
    UNKNOWN_PEER = "no such peer"
    UNKNOWN_SERVER = "no such server"
    REVOKED = "the peer is revoked"
    NAME_TAKEN = "the name is taken"
    KEY_TAKEN = "the control key is taken"
    DATA_KEY_TAKEN = "the data key is another peer's"
    ADDRESS_TAKEN = "the control address is taken"
    PREFIX_TAKEN = "the prefix is another peer's"
    PREFIX_RESERVED = "the prefix cannot be enrolled"
    NOT_OWNER = "the prefix is not this peer's"
    INVALID = "the values contradict each other"
    LIMIT = "there are too many"
    CHANGED = "it was changed meanwhile"
    NO_INVITATION = "no such invitation"
    USED = "the invitation has been used"
    EXPIRED = "the invitation has expired"
    WITHDRAWN = "the invitation was withdrawn"
    INVITATIONS = "too many open invitations"
    RESTORING = "a backup is being restored"


class Refused(NamedTuple):
    """Nothing was changed."""

    reason: Reason
    detail: str = ""
    position: int | None = None  # Enrol: which of its peers, from 0

    def __str__(self) -> str:
        return f"{self.reason}: {self.detail}" if self.detail else str(self.reason)


class Done(Struct, frozen=True):
    """It took effect, or had done so before (``count`` is 0)."""

    count: int  # how many peers or others it concerned; restore: pieces that are in


class Applied(Struct, frozen=True):
    """What a rule makes of a command: the rows that change, in order."""

    rows: tuple[Row, ...] = ()
    subjects: int = 1  # Done's ``count``


class RefusedError(Exception):
    """Raised by a rule; the machine turns it into its Refused."""

    def __init__(self, reason: Reason, detail: str = "", position: int | None = None) -> None:
        self.refused = Refused(reason, detail, position)
        super().__init__(str(self.refused))
