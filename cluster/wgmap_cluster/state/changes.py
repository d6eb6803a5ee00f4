"""The phrases in which the audit trail names changed settings, with their new and old values."""

import json
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class Change(NamedTuple):
    """A changed setting, such as ``tags a``, and the same in full: ``tags a (was b)``."""

    brief: str  # for a row that is new, and so has only the defaults as old values
    full: str


def changed(label: str, old: T, new: T, show: Callable[[T], object] = str) -> Iterator[Change]:
    """Yield the change of a value, if any. ``show`` returns its text, or nothing if it is unset."""
    if new != old:
        brief = f"{label} {shown}" if (shown := show(new)) else f"no {label}"
        yield Change(brief, f"{brief} (was {show(old) or 'none'})")


def changed_or_default(
    label: str, old: T, new: T, show: Callable[[T], str] = str
) -> Iterator[Change]:
    """Yield the change of a value that selects a default while it is unset."""
    return changed(label, old, new, lambda value: show(value) if value else "default")


def switched(label: str, old: bool, new: bool) -> Iterator[Change]:
    """Yield the change of a setting that is on or off."""
    if new != old:
        yield named(label if new else f"no {label}")


def named(label: str) -> Change:
    """Return a change without its values, as of a secret."""
    return Change(label, label)


def changed_key(label: str, old: bytes, new: bytes) -> Iterator[Change]:
    """Yield the change of a public key."""
    for change in changed(label, old, new, lambda key: b64encode(key).decode()):
        yield change._replace(brief=label)


def changed_text(label: str, old: str, new: str) -> Iterator[Change]:
    """Yield the change of a free text. It is quoted, so that it cannot imitate other phrases."""
    return changed(label, old, new, _quoted)


def changed_description(old: str, new: str) -> Iterator[Change]:
    """Yield the change of a description."""
    for change in changed_text("description", old, new):
        yield change._replace(brief="description")


def format_time(unix_time: int) -> str:
    """Convert a Unix time to RFC 3339."""
    return datetime.fromtimestamp(unix_time, UTC).isoformat()


def parse_time(text: str) -> int:
    """Convert a time in RFC 3339 to a Unix time."""
    return int(datetime.fromisoformat(text).timestamp())


def briefly(changes: Iterable[Change]) -> list[str]:
    """Return the phrases for the settings of a new row."""
    return [change.brief for change in changes]


def fully(changes: Iterable[Change]) -> str:
    """Return the detail of an audit entry about a changed row."""
    return "; ".join(change.full for change in changes)


def _quoted(text: str) -> str:
    return text and json.dumps(text, ensure_ascii=False)
