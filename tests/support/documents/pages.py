"""Parse a page's ``console`` blocks into steps: host, command and expected output."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[3]
PAGES = (*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md")))
# Each guide starts with the machines as the previous one left them.
GUIDES = (
    "deploy/install",
    "operate/troubleshooting",
    "customers/hosts",
    "operate/backup",
    "operate/servers",
    "customers/tenants",
    "customers/provisioning",
)
MONTH = "customers/import", "operate/support-calls", "customers/usage"  # likewise
WORKSTATION = "workstation"

_BLOCK = re.compile(r"^```console\n(.*?)^```", re.DOTALL | re.MULTILINE)
_PROMPT = re.compile(r"^(?:\$|([a-z0-9,]+)#) ", re.MULTILINE)
_COMMAND = re.compile(r".*<<END\n(?:.*\n)*?END\n|(?:.*\\\n)*.*\n")
_VALUE = re.compile(r"<[a-z][a-z0-9 ]*>")
# On a busy machine an agent repeats a first packet before it is acknowledged, so ping can report a
# duplicate.
_DUPLICATE = re.compile(r"^.* icmp_seq=1 .*\(DUP!\)\n", re.MULTILINE)
_PIECE = re.compile(
    rf"(?P<lines>^\.\.\.\n)|(?P<text>\.\.\.)|(?P<space> +)|(?P<value>{_VALUE.pattern})"
    r"|(?P<figure>(?<![\w.])[\d.]+(?= ?(?:ms|s|peers|mappings)\b))|.",
    re.MULTILINE,
)
_PATTERNS: dict[str | None, str] = {
    "lines": r"(?:.*\n)*?",
    "text": ".*",
    "space": r"[ \t]+",
    "value": r"(\S+)",
    "figure": r"[\d.]+",  # durations, and counts that depend on the reader's cluster
}


class Step(NamedTuple):
    """One command on one host, with the output that is shown below it."""

    host: str
    command: str
    shown: str


def read(name: str) -> str:
    """Return the text of ``docs/NAME.md``."""
    return (ROOT / f"docs/{name}.md").read_text()


def steps(text: str) -> Iterator[Step]:
    """Yield the steps of a page in order."""
    for block in _BLOCK.findall(text):
        before, *parts = _PROMPT.split(block)
        assert not before, f"no prompt: {before}"
        for hosts, rest in zip(parts[::2], parts[1::2], strict=True):
            command = _COMMAND.match(rest)
            assert command is not None
            for host in (hosts or WORKSTATION).split(","):
                yield Step(host, command[0].strip(), rest[command.end() :].strip())


def compare(shown: str, printed: str) -> dict[str, str] | None:
    """Return the printed text of each ``<value>``, or None if the output is not as shown.

    ``...`` matches any text within a line; alone on a line, it matches any number of lines.
    """
    pattern = _PIECE.sub(lambda it: _PATTERNS.get(it.lastgroup, re.escape(it[0])), f"{shown}\n")
    match = re.fullmatch(pattern, _DUPLICATE.sub("", f"{printed}\n"))
    return dict(zip(_VALUE.findall(shown), match.groups(), strict=True)) if match else None


def fill(command: str, values: dict[str, str]) -> str:
    """Substitute the values that earlier commands printed; raises KeyError for unknown ones."""
    return _VALUE.sub(lambda name: values[name[0]], command)
