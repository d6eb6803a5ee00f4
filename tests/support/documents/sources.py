"""Read the repository's source files, and the string literals of those in Python.

A regular expression finds the literals, because ``ast`` takes seconds for the whole repository.
"""

import re
from collections.abc import Iterator
from pathlib import Path

from support.documents.pages import ROOT

_SUFFIXES = {"", ".py", ".sh", ".js", ".mjs", ".html", ".yml", ".j2", ".toml", ".service"}
_LITERAL = re.compile(
    r'"""[^"\\]*(?:(?:\\.|"(?!""))[^"\\]*)*"""'
    r"|'''.*?'''"
    r'|"[^"\\\n]*(?:\\.[^"\\\n]*)*"'
    r"|'[^'\\\n]*(?:\\.[^'\\\n]*)*'",
    re.DOTALL,
)
_COMMENT_OR_LITERALS = re.compile(
    rf"#[^\n]*|((?:{_LITERAL.pattern})(?:\s*[rf]*(?:{_LITERAL.pattern}))*)", re.DOTALL
)
_DOCSTRING = re.compile(r'(?:\A|:(?:  #[^\n]*)?\n +)r?""".*?"""', re.DOTALL)


def files(*directories: str) -> list[Path]:
    """Return the programs, templates and settings below these directories of the repository."""
    below = (path for directory in directories for path in (ROOT / directory).rglob("*"))
    return sorted(path for path in below if path.suffix in _SUFFIXES and path.is_file())


def strings(path: Path) -> Iterator[str]:
    """Yield the string literals of a Python file, or the whole text of any other file.

    Adjacent literals are joined, and an f-string keeps its ``{fields}``. Comments and docstrings
    are left out.
    """
    text = path.read_text(errors="replace")
    if path.suffix != ".py":
        yield text
        return
    for adjacent in filter(None, _COMMENT_OR_LITERALS.findall(_DOCSTRING.sub(":", text))):
        joined = "".join(literal.strip(literal[0]) for literal in _LITERAL.findall(adjacent))
        yield joined.replace(r"\n", "\n")
