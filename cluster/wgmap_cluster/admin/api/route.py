"""The declaration of a route, from which dispatch, validation and the OpenAPI document derive.

A handler is a function that knows nothing of HTTP. Its docstring is its description in the API, and
the names of its parameters say where their values come from:

- ``body``: the request's JSON, validated by the parameter's type;
- ``chunks``: the request's body as a stream of bytes;
- ``origin``: the caller, for the audit trail;
- ``caller``: the caller's rights. Only a handler with this parameter is open to tenants' tokens;
- ``owner``: the owner of devices who has signed in. Such a handler is open to nobody else;
- ``revision``: the value of If-Match (RFC 9110, 13.1.1), or None;
- ``is_repetition``: whether the client says that another server may have made this change already;
- ``last_event_id``: the value of Last-Event-ID, or None;
- ``known_etags``: the values of If-None-Match, without their quotes;
- ``machine_version``: the version of the contract that a shared gateway's machine follows;
- any other name: the path or the query, in which a parameter of type ``tuple`` may be repeated.

A handler returns a JSON value, an iterator of values (streamed as an array), a ``Page``, ``Chunks``
or ``Polled``. A WgmapError that it raises becomes application/problem+json (RFC 9457).

The command line imports request models, so this module must not import aiohttp, which loads slowly.
"""

import inspect
import re
import typing
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from types import UnionType
from typing import Any, TypeAlias

import msgspec
from pydantic import ValidationError, create_model

from wgmap.config import Section, SectionT, describe_validation_error
from wgmap.errors import ConfigError
from wgmap_cluster.admin.api.caller import Caller
from wgmap_cluster.state.rows import Role

JSON = "application/json"
JSON_LINES = "application/jsonl"
BYTES = "application/octet-stream"
LAST_EVENT_ID = "Last-Event-ID"
# 18 digits fit 63 bits. A proxy that compresses a response marks its ETag as weak.
IF_MATCH = re.compile(r'^(?:(?:W/)?"([0-9]{1,18})"|\*)$')
OWNERS_PATH = "/v1/my/"  # Below it, only the sign-ins of ``admin.users`` count.
MAX_BODY_BYTES = 64 * 1024
# These show a server's own view, so they wait for no other server. Without a quorum a server cannot
# know that a token is still valid, and serves no other path to a token's user.
DIAGNOSTIC_PATHS = frozenset(
    f"/v1/{name}" for name in ("counters", "events", "history", "servers", "status", "whoami")
)
_SPECIAL_PARAMETERS = frozenset(
    {
        "body",
        "caller",
        "chunks",
        "origin",
        "owner",
        "revision",
        "is_repetition",
        "last_event_id",
        "known_etags",
        "machine_version",
    }
)

Chunks: TypeAlias = AsyncGenerator[bytes, None]  # a streamed body of a request or a response


@dataclass(frozen=True)
class Polled:
    """A response that clients poll. Its handler compares the ETag, and so may skip the work."""

    etag: str  # without the quotes
    data: bytes | None  # encoded JSON; None for the status 304


class Barrier(Enum):
    """Whether a handler first waits until the local state has all acknowledged changes."""

    REQUIRED = auto()  # 503 without a quorum, or during a restore. The default, except of GET.
    RECOVERY = auto()  # 503 without a quorum. The handler also runs during a restore.
    OPTIONAL = auto()  # Without a quorum the handler reads a stale state. The default of GET.
    OWN = auto()  # The handler runs the barrier itself, and reports the outcome in its answer.


@dataclass(frozen=True)
class Route:
    """A method and a path, their handler, and the lowest role that may call it."""

    method: str
    path: str
    function: Callable[..., Any]
    role: Role
    response_type: Any = None  # for OpenAPI, if it differs from the handler's return type
    etag: Callable[[Any], int] | None = None  # computes the ETag from the response
    # Returns the end of the stream of events for a caller and a tenant's name.
    position: Callable[[Caller, str | None], str] | None = None
    creates: bool = False  # whether the status is 201 if the response has "changed": true
    barrier: Barrier | None = None  # None: the method's default
    media: str = JSON
    max_body_bytes: int = MAX_BODY_BYTES

    @cached_property
    def hints(self) -> dict[str, Any]:
        """The types of the handler's parameters and of its result."""
        return typing.get_type_hints(self.function, include_extras=True)

    @property
    def is_for_tenants(self) -> bool:
        """Whether a token that is limited to one tenant may use the route."""
        return "caller" in self.hints

    @property
    def is_for_owners(self) -> bool:
        """Whether the owners of devices may use the route, and nobody else."""
        return "owner" in self.hints

    @property
    def audience(self) -> str:
        """The lowest role that may use the route, or "owner"."""
        return "owner" if self.is_for_owners else self.role.name.lower()

    def may_return(self, *kinds: type) -> bool:
        """Return whether the handler's return type has one of these classes, such as ``Page``."""
        result = self.hints["return"]
        is_union = typing.get_origin(result) in (typing.Union, UnionType)
        choices = typing.get_args(result) if is_union else (result,)
        return any((typing.get_origin(choice) or choice) in kinds for choice in choices)

    @cached_property
    def parameters(self) -> type[Section]:
        """The pydantic model that validates the parameters in the URL's path and query string."""
        fields: dict[str, Any] = {}
        for name, parameter in inspect.signature(self.function).parameters.items():
            if name not in _SPECIAL_PARAMETERS:
                is_required = parameter.default is parameter.empty
                fields[name] = (self.hints[name], ... if is_required else parameter.default)
        return create_model("Parameters", __base__=Section, **fields)

    def is_repeatable(self, name: str) -> bool:
        """Return whether a URL's query string may give this parameter more than once."""
        field = self.parameters.model_fields.get(name)
        return field is not None and typing.get_origin(field.annotation) is tuple


def is_message(annotation: Any) -> bool:
    """Return whether a type is a message of ``wgmap.protocol``, which pydantic cannot handle."""
    return inspect.isclass(annotation) and msgspec.Struct in annotation.__mro__


def parse_body(data: bytes, model: Any) -> object:
    """Validate a JSON body by a model or a message's type; raises ConfigError."""
    if not is_message(model):
        return parse(data, model)
    try:
        return msgspec.json.decode(data, type=model)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"the body: {error}") from None


def parse(data: bytes, model: type[SectionT]) -> SectionT:
    """Validate a JSON body; raises ConfigError that names the invalid field."""
    try:
        return model.model_validate_json(data)
    except ValidationError as error:
        raise ConfigError(describe_validation_error(error, "the body")) from None
