"""Each mutant (a fault injected into a copy of the product) still matches the current code."""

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
def test_each_mutant_matches_exactly_one_place_in_the_code(fault: dict[str, str]) -> None:
    assert (ROOT / fault["file"]).read_text().count(fault["old"]) == 1
    assert fault["old"] != fault["new"]


def test_the_test_that_must_catch_each_mutant_exists() -> None:
    table = tomllib.loads((ROOT / "scripts/mutants/product.toml").read_text())["mutant"]
    assert [fault["test"] for fault in table if not (ROOT / fault["test"]).is_file()] == []
