"""The rows of an import as its readers find them, and the names that people type for peers."""

import re
import unicodedata
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias

from wgmap.errors import ConfigError

Kind: TypeAlias = Literal["tenant", "group", "device", "host", "peer"]  # the keys of the API's row
MAX_LISTED = 200  # errors, and peers in a warning
MAX_NAME = 63
MAX_HOST_NAME = 40  # in an invitation
_GERMAN = str.maketrans(
    {"ä": "ae", "ö": "oe", "ü": "ue", "ß": "ss", "ø": "oe", "æ": "ae", "ł": "l"}
)


class Options(NamedTuple):
    """The options of ``wgmap peer import``."""

    dry_run: bool
    folder: Path
    tenant: str | None
    valid_s: int
    exit: bool
    with_deleted: bool
    address: str | None
    gateway_key: str | None
    group: str | None
    prefixes: tuple[str, ...]


@dataclass(slots=True)
class Row:
    """One thing to add. ``fields`` are those of the API; a device without a key gets a new one."""

    line: int
    kind: Kind
    fields: dict[str, Any]
    wants_file: bool = False  # of a device
    outcome: str = ""  # as the server has last reported it

    @property
    def tenant(self) -> str | None:
        """The name of the tenant that it is, or is in; None for the default."""
        name: str | None = self.fields.get("name" if self.kind == "tenant" else "tenant")
        return name

    @property
    def name(self) -> str:
        """The name of the tenant or the peer."""
        return str(self.fields.get("name"))


class Mistake(NamedTuple):
    """An error in one line of the file."""

    line: int
    reason: str
    status: int = ConfigError.http_status


@dataclass(slots=True)
class Plan:
    """What a file asks for. A tenant's row precedes those of its peers."""

    rows: list[Row] = field(default_factory=list)
    mistakes: list[Mistake] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    secrets: dict[Path, str] = field(default_factory=dict)  # files for the folder, not for a server


def name_of(typed: str, max_length: int = MAX_NAME) -> str:
    """Make a typed name valid: ``Büro Süd`` becomes ``buero-sued``. Raises ValueError."""
    if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]*", typed):
        name = typed
    else:
        lower = unicodedata.normalize("NFC", typed).lower().translate(_GERMAN)
        letters = unicodedata.normalize("NFKD", lower)
        plain = "".join(each for each in letters if not unicodedata.combining(each))
        if re.search(r"[^\W\x00-\x7f]", plain):
            raise ValueError(f"{typed!r:.80} has letters that no DNS name can have; use a to z")
        name = "-".join(re.findall(r"[a-z0-9][a-z0-9_]*", plain))
    if not 0 < len(name) <= max_length:
        raise ValueError(f"{typed!r:.80} must have 1 to {max_length} letters or digits")
    return name
