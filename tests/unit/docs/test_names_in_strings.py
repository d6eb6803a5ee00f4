"""The modules and attributes that strings name exist.

mypy does not see a name in an argument of ``python -m``, in a program for ``python -c``, or in the
target of a patch. Without this check, a rename would first fail in the lane that uses the string.
A name that is put together at run time is checked only as far as it is written out.
"""

import importlib.util
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path

from support.documents import sources
from support.documents.pages import ROOT

DIRECTORIES = ("agent", "bench", "chaos", "cluster", "common", "deploy", "scripts", "tests")
# `wgmap.rollout` is the Ansible collection. A name such as `wgmap.backup` is a file or a logger,
# so a name in the package `wgmap` counts only with three parts.
_PACKAGE = r"wgmap_(?:agent|chaos|cluster)|wgmap\.(?!rollout)\w+|bench|support"
_NAME = re.compile(rf"(?<![\w./-])(?:{_PACKAGE})(?:\.\w+)+")
# Names of loggers, hosts and a gRPC service, and one that another check plants.
NOT_PYTHON = {
    "wgmap.admin.http",
    "wgmap.bench.Map",
    "wgmap.example.org",
    "wgmap.tls.http",
    "wgmap_cluster.gone",
}
_IMPORT = re.compile(r"from ([\w.]+) import (\([^)]*\)|[\w, ]+)")
_ATTRIBUTE = re.compile(r"(?<![\w./-])(\w+)\.(\w+)")
_PATCH = re.compile(r'(?:setattr|patch\.object)\(\s*(\w+),\s*"(\w+)"')


def imported(program: str) -> dict[str, str]:
    """Return the full name of everything that a program imports with ``from``, by local name."""
    return {
        words[-1]: f"{module}.{words[0]}"
        for module, names in _IMPORT.findall(program)
        for words in map(str.split, names.strip("()").split(","))
        if words
    }


def named(path: Path) -> Iterator[str]:
    """Yield the full names that a file has in its strings, or gives to a patch of an import."""
    texts = list(sources.strings(path))
    for program in [text for text in texts if " import " in text]:
        imports = imported(program)
        texts += imports.values()
        texts += _attributes(imports, _ATTRIBUTE.findall(program))
    code = path.read_text(errors="replace")
    if "patch" in code:
        texts += _attributes(imported(code), _PATCH.findall(code))
    yield from _NAME.findall("\n".join(texts))


def _attributes(imports: dict[str, str], uses: list[tuple[str, str]]) -> list[str]:
    return [f"{imports[owner]}.{attribute}" for owner, attribute in uses if owner in imports]


def exists(name: str) -> bool:
    """Return whether a name is that of a module, which is not run, or of an attribute."""
    try:
        if importlib.util.find_spec(name):
            return True
    except ModuleNotFoundError:
        pass  # The name's parent is no package, but may have the attribute.
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


def missing(path: Path) -> list[str]:
    """Return the names in a file's strings that do not exist."""
    return sorted(name for name in set(named(path)) - NOT_PYTHON if not exists(name))


def test_every_module_and_attribute_that_a_string_names_exists() -> None:
    paths = {ROOT / "Makefile", *sources.files(*DIRECTORIES)} - {Path(__file__).resolve()}
    stale = {str(path.relative_to(ROOT)): names for path in paths if (names := missing(path))}
    assert not stale, "follow the rename, or add a name that is not Python's to NOT_PYTHON"


PLANTED = '''
from wgmap import clock as time

run("-m", "wgmap_cluster.responder", "wgmap_cluster.moved", "support.gone")
monkeypatch.setattr("wgmap.clock.now", "wgmap.clock.gone")
monkeypatch.setattr(time, "now", 0)
monkeypatch.setattr(time, "patched", 0)
PROGRAM = """
from wgmap.errors import ConfigError, RenamedError
from support import lanes
lanes.slow(lanes.gone)
"""
'''


def test_the_check_detects_a_renamed_module_or_attribute(tmp_path: Path) -> None:
    (tmp_path / "test.py").write_text(PLANTED)
    assert missing(tmp_path / "test.py") == [
        "support.gone",
        "support.lanes.gone",
        "wgmap.clock.gone",
        "wgmap.clock.patched",
        "wgmap.errors.RenamedError",
        "wgmap_cluster.moved",
    ]
    (tmp_path / "script.sh").write_text("python -m wgmap_chaos.demo; python -m wgmap_chaos.gone")
    assert missing(tmp_path / "script.sh") == ["wgmap_chaos.gone"]
