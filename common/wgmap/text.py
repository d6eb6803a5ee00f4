"""Escapes untrusted text from servers and identity providers before a terminal shows it.

A terminal obeys control characters, so a compromised server could erase a command's output and show
a device's file of its own. Two rules prevent that. A client decodes each answer with ``loads``,
which escapes them. An error or a warning is printed through ``one_line``, which leaves it too few
rows for a QR code.
"""

import json
import re
from typing import Any

MAX_LINE = 2000  # characters; a longer error could push its own beginning off the screen
# The keys of the API whose values are files: a policy, a peer's settings and a member's identity.
_FILE_KEYS = frozenset({"text", "config", "identity"})
# C0, DEL, C1, line separators, and overrides of the direction. Joiners belong to some scripts.
_CONTROLS = r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u206f]"
_CONTROL = re.compile(_CONTROLS)
_CONTROL_IN_FILE = re.compile(rf"(?![\t\n]|\r\n|\r\Z){_CONTROLS}")
# Other scripts have letters that are blank, or as dense as a block.
_NOT_ASCII_OR_LATIN = re.compile(r"[^ -~\u00c0-\u017f]")
_LOOKALIKES = (
    (r"[\u2018-\u201f\u00ab\u00bb]", 'typographic quotes, so type " in their place'),
    (r"[\u00a0\u2000-\u200b\u202f\ufeff]", "a no-break or invisible space, so type it again"),
)


def loads(data: bytes) -> Any:
    """Decode UTF-8 JSON, and escape control characters in all its strings. Raises ValueError.

    Fields that hold the content of a file keep their tabs and line ends.
    """
    text = data.decode()
    try:
        value = json.loads(text)
        # The walk would triple the time for a list of 100,000 peers, which rarely has an escape.
        is_plain = text.isascii() and "\\" not in text and "\x7f" not in text
        return value if is_plain else _escape_all(value)
    except RecursionError as error:
        raise ValueError("nested too deeply") from error


def escape_controls(text: str) -> str:
    """Replace each control character by its escape sequence in Python's notation."""
    return _CONTROL.sub(_escape, text)


def lookalike_hint(text: str, error: str) -> str:
    """Return an addition to a TOML parser's error, if its line has a word processor's character."""
    place = re.search(r"\(at line (\d+),", error)
    lines = text.split("\n")[int(place[1]) - 1 :] if place else []
    found = (cause for pattern, cause in _LOOKALIKES if lines and re.search(pattern, lines[0]))
    return next((f"; the line has {cause}" for cause in found), "")


def one_line(text: str, max_length: int = MAX_LINE) -> str:
    """Return a message with single spaces, and with all but ASCII and Latin letters escaped.

    Even without line feeds, padding and block characters would wrap into a picture.
    """
    line = _NOT_ASCII_OR_LATIN.sub(_escape, " ".join(text.split()))
    if len(line) <= max_length:
        return line
    return f"{line[: max_length // 2]} ... {line[-max_length // 2 :]}"  # The advice comes last.


def _escape_all(value: Any, key: str = "") -> Any:
    match value:
        case str():
            return (_CONTROL_IN_FILE if key in _FILE_KEYS else _CONTROL).sub(_escape, value)
        case list():
            return [_escape_all(item) for item in value]
        case dict():
            return {escape_controls(name): _escape_all(item, name) for name, item in value.items()}
        case _:
            return value


def _escape(match: re.Match[str]) -> str:
    return match[0].encode("unicode_escape").decode()
