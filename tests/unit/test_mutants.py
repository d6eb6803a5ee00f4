"""Each fault that is put into a copy of the product has its place in the code as it is now."""

import re
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FAULTS = [
    pytest.param(fault, id=fault["name"])
    for file in sorted((ROOT / "scripts/mutants").glob("*.toml"))
    for fault in tomllib.loads(file.read_text())["mutant"]
]


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_changes_one_place(fault: dict[str, str]) -> None:
    assert (ROOT / fault["file"]).read_text().count(fault["old"]) == 1
    assert fault["old"] != fault["new"]


def test_the_documents_say_which_test_notices_each_fault() -> None:
    table = tomllib.loads((ROOT / "scripts/mutants/product.toml").read_text())["mutant"]
    rows = re.findall(r"^\| (.+) \| `(tests/.+)` \|$", (ROOT / "docs/testing.md").read_text(), re.M)
    assert rows == [(fault["name"], fault["test"]) for fault in table]
