"""Strict loading of TOML configuration, and the pydantic field types for addresses and keys.

An unknown key or an invalid value raises a one-line error that names the key.
"""

import ipaddress
import re
import tomllib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any, TypeAlias, TypeVar

import tomli_w
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    PlainValidator,
    StringConstraints,
    ValidationError,
    ValidatorFunctionWrapHandler,
    WithJsonSchema,
    WrapValidator,
)

from wgmap.addresses import Endpoint, HostPort, IPAddress, IPNetwork, parse_address, parse_network
from wgmap.errors import ConfigError
from wgmap.inputs import read_text
from wgmap.text import lookalike_hint
from wgmap.wg.keys import PublicKey

MAX_FILE_BYTES = 1 << 20
MAX_DOTS = 32  # in one line, outside strings; the parser's memory grows with their square
_TEXT_OR_COMMENT = re.compile(r"""["](?:[^"\\\n]|\\.)*+"?|'[^'\n]*+'?|#.*""")
T = TypeVar("T")
_REASONS = {"extra_forbidden": "unknown key", "missing": "is required"}  # by pydantic's error type
_LIBRARY_WORDS = re.compile(r"^(Input|String|Tuple|List|Value) should")


def _parsed_with(parse: Callable[[str], T], kind: type | tuple[type, ...]) -> PlainValidator:
    """Return a validator that parses a string, and accepts an instance of ``kind`` as it is."""

    def convert(value: Any) -> T:
        if isinstance(value, kind):
            return value  # type: ignore[return-value]  # built in Python, not read from a file
        if not isinstance(value, str):
            msg = f"expected a string, got {value!r}"
            raise ValueError(msg)  # noqa: TRY004  # pydantic turns ValueErrors into messages
        return parse(value)

    return PlainValidator(convert)


def explained(reason: str) -> WrapValidator:
    """Return a pydantic validator that reports ``reason`` if an earlier constraint fails."""

    def validate(value: object, handler: ValidatorFunctionWrapHandler) -> object:
        try:
            return handler(value)
        except ValidationError:
            raise ValueError(reason) from None

    return WrapValidator(validate)


_ADDRESSES = (ipaddress.IPv4Address, ipaddress.IPv6Address)
_NETWORKS = (ipaddress.IPv4Network, ipaddress.IPv6Network)


def _parse_address6(text: str) -> ipaddress.IPv6Address:
    return ipaddress.IPv6Address(str(parse_address(text)))


def _parse_network6(text: str) -> ipaddress.IPv6Network:
    return ipaddress.IPv6Network(str(parse_network(text)))


def _parse_interface_address(text: str) -> ipaddress.IPv4Interface | ipaddress.IPv6Interface:
    address, _, length = text.partition("/")
    if not length.isdecimal():
        raise ValueError(f"{text} is not ADDRESS/LENGTH")
    return ipaddress.ip_interface(f"{parse_address(address)}/{length}")


def _schema(description: str, **keywords: Any) -> WithJsonSchema:
    """Describe a string for the OpenAPI document, where JSON Schema has no format for it."""
    return WithJsonSchema({"type": "string", "description": description, **keywords})


AddressField = Annotated[
    IPAddress,
    _parsed_with(parse_address, _ADDRESSES),
    _schema("An IPv4 or IPv6 address.", anyOf=[{"format": "ipv4"}, {"format": "ipv6"}]),
]
Address6Field = Annotated[
    ipaddress.IPv6Address,
    _parsed_with(_parse_address6, ipaddress.IPv6Address),
    _schema("An IPv6 address.", format="ipv6"),
]
NetworkField = Annotated[
    IPNetwork,
    _parsed_with(parse_network, _NETWORKS),
    _schema(
        "A prefix without host bits, or an address.",
        anyOf=[{"format": "ipv4"}, {"format": "ipv6"}, {"pattern": "^[0-9A-Fa-f.:]+/[0-9]{1,3}$"}],
    ),
]
InterfaceAddressField = Annotated[
    ipaddress.IPv4Interface | ipaddress.IPv6Interface,
    _parsed_with(_parse_interface_address, (ipaddress.IPv4Interface, ipaddress.IPv6Interface)),
]
Network4Field = Annotated[
    ipaddress.IPv4Network, _parsed_with(ipaddress.IPv4Network, ipaddress.IPv4Network)
]
Network6Field = Annotated[
    ipaddress.IPv6Network, _parsed_with(_parse_network6, ipaddress.IPv6Network)
]
KeyField = Annotated[
    PublicKey,
    _parsed_with(PublicKey.parse, PublicKey),
    _schema("A public key in base64.", pattern="^[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=$"),
]
EndpointField = Annotated[
    Endpoint,
    _parsed_with(Endpoint.parse, Endpoint),
    _schema("ADDRESS:PORT, IPv6 in brackets.", pattern="^[^ ]+:[0-9]{1,5}$"),
]
HostPortField = Annotated[
    HostPort,
    _parsed_with(HostPort.parse, HostPort),
    _schema("HOST[:PORT]: an address or a DNS name; IPv6 in brackets if a port follows."),
]
Listen: TypeAlias = Path | Endpoint


def _parse_listen(text: str) -> Listen:
    return Path(text) if text.startswith("/") else Endpoint.parse(text)


# The absolute path of a unix socket, or an address with a port.
ListenField = Annotated[Listen, _parsed_with(_parse_listen, (Path, Endpoint))]
InterfaceField = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_.=+-]{1,15}$")]
_LABEL = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
DomainField = Annotated[str, Field(max_length=180, pattern=rf"^{_LABEL}(\.{_LABEL})*$")]
NameField = Annotated[
    str,
    StringConstraints(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]{0,62}$"),
    explained("must be 1 to 63 letters, digits, '_', '.' or '-', and begin with a letter or digit"),
]


class Section(BaseModel):
    """Base class of the sections of a configuration file: frozen, and without unknown keys."""

    model_config = ConfigDict(extra="forbid", frozen=True, arbitrary_types_allowed=True)


class DocumentedSection(Section, use_attribute_docstrings=True):
    """A section with a docstring below each key, from which docs/reference is generated."""


SectionT = TypeVar("SectionT", bound=Section)


def load(path: Path, kind: type[SectionT]) -> SectionT:
    """Load a TOML file as ``kind``. Raises ConfigError, which names file, key and reason."""
    return check(read(path), kind, str(path))


def read(path: Path) -> dict[str, Any]:
    """Read a TOML file without validating it. Raises ConfigError."""
    return _parse_toml(read_text(path, MAX_FILE_BYTES), str(path))


def parse(text: str, kind: type[SectionT], name: str) -> SectionT:
    """Parse TOML as ``kind``. Raises ConfigError, in which ``name`` stands for the file."""
    return check(_parse_toml(text, name), kind, name)


def _parse_toml(text: str, name: str) -> dict[str, Any]:
    for number, line in enumerate(_TEXT_OR_COMMENT.sub("", text).split("\n"), 1):
        if line.count(".") > MAX_DOTS:
            raise ConfigError(f"{name}: line {number}: a key has more than {MAX_DOTS} dots")
    try:
        return tomllib.loads(text)
    except ValueError as error:  # also for a number with thousands of digits
        raise ConfigError(f"{name}: {error}{lookalike_hint(text, str(error))}") from error
    except RecursionError as error:
        raise ConfigError(f"{name}: it is nested too deeply") from error


def check(values: dict[str, Any], kind: type[SectionT], name: str) -> SectionT:
    """Validate parsed TOML as ``kind``. Raises ConfigError, in which ``name`` is the file."""
    try:
        return kind.model_validate(values)
    except ValidationError as error:
        msg = f"{name}: {describe_validation_error(error, 'the file')}"
        raise ConfigError(msg) from None


def describe_validation_error(error: ValidationError, root_name: str) -> str:
    """Return the first error as ``KEY: REASON``. ``root_name`` is used if it has no key."""
    first = error.errors(include_url=False)[0]
    # For a union, pydantic adds the validator's name to the path. Those parts have brackets.
    key = ".".join(str(part) for part in first["loc"] if "[" not in str(part)) or root_name
    reason = _REASONS.get(first["type"], first["msg"]).removeprefix("Value error, ")
    reason = reason.replace(" after validation", "")
    return f"{key}: {_LIBRARY_WORDS.sub('must', reason)}"


def to_toml(document: Mapping[str, Any]) -> str:
    """Return a configuration as TOML; raises TypeError for a value that TOML lacks, such as None.

    An array of plain values stays on one line, because operators edit these files with line tools.
    tomlkit would do that by itself, but takes 13 times as long (1.6 ms for a host's identity file),
    which would delay a server's other requests.
    """

    def on_one_line(array: re.Match[str]) -> str:
        values = (line.strip().removesuffix(",") for line in array[1].splitlines())
        return f"= [{', '.join(values)}]"

    return re.sub(r"= \[\n((?: +[^ {\[].*,\n)+)\]", on_one_line, tomli_w.dumps(document))
