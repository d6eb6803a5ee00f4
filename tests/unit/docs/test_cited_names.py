"""The files, modules and tests that the documents name exist."""

import re
from pathlib import Path

import pytest

from support.documents.pages import PAGES, ROOT

DIRECTORIES = ("agent", "bench", "chaos", "cluster", "common", "deploy", "docs", "scripts", "tests")
THERE = [
    path.relative_to(ROOT).parts
    for directory in DIRECTORIES
    for path in (ROOT / directory).rglob("*")
]
# A path may be relative to any directory, as in `raft/test_wal.py`.
PATHS = {"/".join(parts[start:]) for parts in THERE for start in range(len(parts))}
TESTS = "\n".join(path.read_text() for path in (ROOT / "tests").rglob("*.py"))
_FILE = re.compile(rf"(?:{'|'.join(DIRECTORIES)})/[\w./-]+|[\w/-]+\.py")
_MODULE = re.compile(r"(wgmap_(?:agent|chaos|cluster)(?:\.[a-z_]+)+)")
_TEST = re.compile(r"\btest_\w+(?!\w|\.py)")


def missing(text: str) -> list[str]:
    """Return the names that are formatted as code but do not exist."""
    inline = re.findall(r"`([^`]+)`", re.sub(r"```.*?```", "", text, flags=re.S))
    words = [word for code in inline for word in re.split(r"[\s,:{}]+", code)]
    files = {word.rstrip("/.") for word in words if _FILE.fullmatch(word)}
    modules = {name.replace(".", "/") for word in words for name in _MODULE.findall(word)}
    tests = {name for word in words for name in _TEST.findall(word)}
    return [
        *sorted(files - PATHS),
        *sorted(module for module in modules if not {module, f"{module}.py"} & PATHS),
        *sorted(name for name in tests if f"def {name}" not in TESTS),
    ]


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_file_module_and_test_that_a_document_cites_exists(path: Path) -> None:
    assert not missing(path.read_text())


def test_the_check_detects_a_cited_name_that_does_not_exist() -> None:
    there = "`raft/wal.py`, `wgmap_cluster.log.raft`, `raft/test_defects.py::test_a_kill_...`"
    gone = "`cluster/wgmap_cluster/gone`, `wgmap_cluster.gone`, `raft/gone.py`, `test_gone`"
    assert missing(there) == []
    assert missing(gone) == [
        "cluster/wgmap_cluster/gone",
        "raft/gone.py",
        "wgmap_cluster/gone",
        "test_gone",
    ]
