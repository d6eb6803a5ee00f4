"""No process of wgmap imports from its current directory, where another user may leave a file."""

import re

from support.documents.pages import ROOT

PACKAGES = ("agent", "chaos", "cluster", "common")
# The interpreter as the first word of a command, and the next word.
START = re.compile(r"sys\.executable,\s*([^,\s\])]+)")


def test_each_start_of_python_has_a_safe_path() -> None:
    starts = [
        (str(path.relative_to(ROOT)), option)
        for package in PACKAGES
        for path in (ROOT / package).rglob("*.py")
        for option in START.findall(path.read_text())
    ]
    assert starts, "the pattern finds no start any more"
    assert [(path, option) for path, option in starts if option not in {'"-P"', '"-I"'}] == []
