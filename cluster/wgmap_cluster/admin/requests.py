"""What operators ask for, checked field by field, and the commands that it becomes."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Annotated, Literal, Self, TypeAlias

from pydantic import AfterValidator, Field, StringConstraints, ValidationError, model_validator

from wgmap.addresses import IPNetwork, prefix_to_bytes
from wgmap.config import (
    AddressField,
    KeyField,
    NameField,
    NetworkField,
    Section,
    SectionT,
    describe_validation_error,
)
from wgmap.errors import ConfigError
from wgmap_cluster.admin.views import LISP_AUTH
from wgmap_cluster.config import check_unicast
from wgmap_cluster.state.commands import (
    MAX_ENROLLED,
    MAX_PREFIXES,
    Command,
    Done,
    NewPeer,
    Origin,
    SetInstance,
    SetPeer,
)

MAX_BODY_BYTES = 64 * 1024
MAX_SECRET = 128  # bytes of a shared secret


def _secret(text: str) -> str:
    if len(text.encode()) > MAX_SECRET:
        msg = f"over {MAX_SECRET} bytes"
        raise ValueError(msg)
    return text


Number: TypeAlias = Annotated[int, Field(ge=0, lt=1 << 63)]  # of a row, of a sample
InstanceNumber: TypeAlias = Annotated[int, Field(ge=0, lt=1 << 32, description="A virtual network")]
Limit: TypeAlias = Annotated[int, Field(strict=True, ge=0, le=MAX_PREFIXES)]
Secret: TypeAlias = Annotated[
    str,
    StringConstraints(strict=True, min_length=1, max_length=MAX_SECRET),
    AfterValidator(_secret),
]
Prefixes: TypeAlias = Annotated[tuple[NetworkField, ...], Field(max_length=MAX_PREFIXES)]
OwnPrefixes: TypeAlias = Annotated[
    tuple[NetworkField, ...], Field(min_length=1, max_length=MAX_PREFIXES)
]
LispAuth: TypeAlias = Literal["sha256", "sha1"]
Pieces: TypeAlias = AsyncGenerator[bytes, None]  # what is too long for one answer or body
Do: TypeAlias = Callable[[Command], Awaitable[Done]]  # proposes a command; raises WgmapErrors


class Enrolment(Section):
    """A peer to enrol: with a control key (an agent) or an address (a plain LISP client)."""

    name: NameField
    prefixes: OwnPrefixes
    control_key: KeyField | None = None
    control_address: AddressField | None = None
    allowed_endpoints: Prefixes = ()
    instance: Annotated[int, Field(strict=True, ge=0, lt=1 << 32)] = 0
    lisp_key: Annotated[Secret | None, Field(repr=False)] = None
    lisp_auth: LispAuth | None = None
    limit: Limit = 0  # of prefixes and mappings; 0: the default

    @model_validator(mode="after")
    def _check(self) -> Self:
        if (self.control_key is None) == (self.control_address is None):
            msg = "give either control_key or control_address"
            raise ValueError(msg)
        if self.lisp_auth is not None and self.lisp_key is None:
            msg = "lisp_auth without lisp_key"
            raise ValueError(msg)
        if self.control_address is not None:
            check_unicast(self.control_address)
        return self

    def peer(self) -> NewPeer:
        """Return it as a command has it."""
        return NewPeer(
            self.name,
            self.instance,
            tuple(map(prefix_to_bytes, self.prefixes)),
            control_key=bytes(self.control_key or b""),
            control_address=self.control_address.packed if self.control_address else b"",
            allowed_endpoints=tuple(map(prefix_to_bytes, self.allowed_endpoints)),
            lisp_key=(self.lisp_key or "").encode(),
            lisp_auth=LISP_AUTH[self.lisp_auth or "sha256"] if self.lisp_key else 0,
            limit=self.limit,
        )


class Import(Section):
    """One batch of peers, all or nothing."""

    peers: Annotated[tuple[Enrolment, ...], Field(min_length=1, max_length=MAX_ENROLLED)]


class PeerChange(Section):
    """What to change of a peer: what is absent stays."""

    name: NameField | None = None
    prefixes: OwnPrefixes | None = None
    allowed_endpoints: Prefixes | None = None
    control_key: KeyField | None = None
    lisp_key: Annotated[Secret | None, Field(repr=False)] = None
    lisp_auth: LispAuth | None = None
    limit: Limit | None = None

    def command(self, name: str, revision: int | None, origin: Origin) -> SetPeer:
        """Return the command that changes that peer; with ``revision`` only where it is at that."""
        return SetPeer(
            name,
            origin,
            prefixes=_prefixes(self.prefixes),
            allowed_endpoints=_prefixes(self.allowed_endpoints),
            control_key=None if self.control_key is None else bytes(self.control_key),
            lisp_key=None if self.lisp_key is None else self.lisp_key.encode(),
            lisp_auth=None if self.lisp_auth is None else LISP_AUTH[self.lisp_auth],
            new_name=self.name,
            limit=self.limit,
            if_match=revision,
        )


class InstanceChange(Section):
    """What to change of a virtual network: what is absent stays.

    No overlay means the cluster's, 0 mappings the default, and no pool the whole overlay.
    """

    overlay: Prefixes | None = None
    max_mappings: Annotated[int | None, Field(strict=True, ge=0, lt=1 << 32)] = None
    early_packets: Annotated[bool | None, Field(strict=True)] = None
    pool: Prefixes | None = None  # of which hosts that join get addresses

    def command(self, instance: int, tag: int | None, origin: Origin) -> SetInstance:
        """Return the command that changes that network; with ``tag`` only where it has that."""
        return SetInstance(
            instance,
            origin,
            overlay=_prefixes(self.overlay),
            max_mappings=self.max_mappings,
            early_packets=self.early_packets,
            if_match=tag,
            pool=_prefixes(self.pool),
        )


class RestoreOptions(Section):
    """The first line of what is sent to restore a backup."""

    digest: Annotated[str, StringConstraints(strict=True, pattern=r"^[0-9a-f]{64}$")]  # of it all
    revoke: tuple[NameField, ...] = ()  # peers that were revoked since


def parse(data: bytes, kind: type[SectionT]) -> SectionT:
    """Read JSON; raises ConfigError naming the field."""
    try:
        return kind.model_validate_json(data)
    except ValidationError as error:
        raise ConfigError(describe_validation_error(error, "the body")) from None


def _prefixes(networks: tuple[IPNetwork, ...] | None) -> tuple[bytes, ...] | None:
    return None if networks is None else tuple(map(prefix_to_bytes, networks))
