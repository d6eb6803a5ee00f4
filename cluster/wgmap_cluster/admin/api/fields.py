"""Field types and conversions that several resources share."""

import base64
import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from typing import Annotated, TypeAlias

from pydantic import AfterValidator, Field, PlainValidator, StringConstraints, WithJsonSchema

from wgmap.addresses import IPNetwork, prefix_from_bytes, prefix_to_bytes
from wgmap.config import AddressField, NetworkField, explained
from wgmap.errors import UnavailableError
from wgmap.identifiers import PackedPrefix, PeerNumber, TenantId
from wgmap.protocol.devices import MAX_DEVICE_MTU
from wgmap.protocol.shared_gateways import SEATS
from wgmap_cluster.peer_config.device_file import MTU
from wgmap_cluster.state.commands import Reason
from wgmap_cluster.state.peer_spec import (
    DESCRIPTION_PATTERN,
    MAX_ACCOUNT,
    MAX_CERTIFICATE_BYTES,
    MAX_DEADLINE,
    MAX_DESCRIPTION,
    MAX_DNS_SERVERS,
    normalize_owner,
)
from wgmap_cluster.state.prefixes import MAX_PREFIXES
from wgmap_cluster.state.state import State
from wgmap_cluster.state.unlocks import MAX_UNLOCK_DAYS

Number: TypeAlias = Annotated[int, Field(ge=0, lt=1 << 63)]  # of a row or a sample
Prefixes: TypeAlias = Annotated[tuple[NetworkField, ...], Field(max_length=MAX_PREFIXES)]
PeerName: TypeAlias = Annotated[str, Field(max_length=63, description="Name of a peer.")]
SeatNumber: TypeAlias = Annotated[int, Field(ge=SEATS[0], le=SEATS[-1])]
GatewayName: TypeAlias = Annotated[
    str,
    StringConstraints(strict=True, pattern="^[a-z0-9][a-z0-9-]{0,60}$"),
    explained("must be 1 to 61 small letters, digits or '-' that begin with a letter or digit"),
]
DnsServers: TypeAlias = Annotated[
    tuple[AddressField, ...],
    Field(max_length=MAX_DNS_SERVERS, description="DNS servers in place of the gateway."),
]
Mtu: TypeAlias = Annotated[
    int, Field(ge=MTU, le=MAX_DEVICE_MTU, description="The line MTU, as in gateway.mtu.")
]
TENANT_NAME_PATTERN = "[a-z0-9][a-z0-9_.-]{0,62}"
MAX_TENANT = TenantId((1 << 32) - 1)


def _check_tenant_name(name: object) -> str:
    if isinstance(name, str) and re.fullmatch(TENANT_NAME_PATTERN, name):
        return name
    raise ValueError(
        f"{name!r:.80} is not 1 to 63 small letters, digits, '_', '.' or '-' that begin with a"
        " letter or digit"
    )


_TENANT_SCHEMA = WithJsonSchema(
    {
        "description": "The name of a tenant.",
        "type": "string",
        "pattern": f"^{TENANT_NAME_PATTERN}$",
    }
)
TenantName: TypeAlias = Annotated[str, PlainValidator(_check_tenant_name), _TENANT_SCHEMA]
# A request has the name. A handler that calls another passes the number, which survives a renaming.
TenantRef: TypeAlias = Annotated[int | str, PlainValidator(_check_tenant_name), _TENANT_SCHEMA]


def _check_description(text: str) -> str:
    if not re.fullmatch(DESCRIPTION_PATTERN, text):
        raise ValueError("must be one line, without control codes or overrides of the direction")
    return text


Description: TypeAlias = Annotated[
    str, Field(strict=True, max_length=MAX_DESCRIPTION), AfterValidator(_check_description)
]


# A value of an identity provider's claim. The empty text removes it.
ClaimValue: TypeAlias = Annotated[
    str,
    StringConstraints(strict=True, strip_whitespace=True, max_length=MAX_ACCOUNT),
    AfterValidator(_check_description),
]
Owner: TypeAlias = Annotated[ClaimValue, AfterValidator(normalize_owner)]


def _parse_end(text: object) -> int:
    if text == "":
        return 0
    with suppress(TypeError, ValueError):
        time = datetime.fromisoformat(text)  # type: ignore[arg-type]  # TypeError is handled
        if time.tzinfo and 1 <= time.timestamp() <= MAX_DEADLINE:
            return int(time.timestamp())
    raise ValueError("must be a time with its zone, such as 2027-01-15T18:00+01:00, before 2106")


EndDate: TypeAlias = Annotated[
    int,
    PlainValidator(_parse_end),
    WithJsonSchema({"description": "RFC 3339; the empty text removes it.", "type": "string"}),
]


def _decode_certificate(text: object) -> bytes:
    try:
        data = base64.b64decode(text, validate=True) if isinstance(text, str) else b""
    except ValueError:
        data = b""
    if not 0 < len(data) <= MAX_CERTIFICATE_BYTES:
        raise ValueError(f"must be 1 to {MAX_CERTIFICATE_BYTES} bytes in base64")
    return data


Certificate: TypeAlias = Annotated[
    bytes,
    PlainValidator(_decode_certificate),
    WithJsonSchema({"description": "In base64, from the tenant's signer.", "type": "string"}),
]


def validity(max_days: int) -> AfterValidator:
    """Return the validator of a validity period in seconds. Its error gives the limit in days."""

    def check(seconds: int) -> int:
        if not 0 < seconds <= max_days * 86400:
            raise ValueError(f"must be between 1 s and {max_days} d")
        return seconds

    return AfterValidator(check)


UnlockPeriod: TypeAlias = Annotated[int, Field(strict=True), validity(MAX_UNLOCK_DAYS)]


def pack_prefixes(networks: Iterable[IPNetwork]) -> tuple[PackedPrefix, ...]:
    """Convert prefixes to the bytes that rows and commands hold."""
    return tuple(map(prefix_to_bytes, networks))


def format_prefixes(prefixes: Iterable[PackedPrefix]) -> list[str]:
    """Convert the prefixes of a row to CIDR notation."""
    return [str(prefix_from_bytes(prefix)) for prefix in prefixes]


def format_key(key: bytes) -> str | None:
    """Encode a public key, a certificate or a data key's signed proof in base64; None if empty."""
    return base64.b64encode(key).decode() if key else None


def peer_name(state: State, number: PeerNumber) -> str:
    """Return the name of the peer that a row refers to.

    Raises UnavailableError if the peer is missing, which happens only during a restore.
    """
    if number not in state.peers:
        raise UnavailableError(Reason.RESTORING)
    return state.peers[number].name
