"""Writing configuration files."""

import tomllib

from wgmap.config import to_toml


def test_arrays_of_plain_values_stay_on_one_line() -> None:
    document = {
        "agent": {"prefixes": ["10.66.1.1/32", "a,\nb"], "ports": [1, 2], "none": []},
        "tables": [{"name": "ms1"}, {"name": "ms2"}],
    }
    text = to_toml(document)
    assert tomllib.loads(text) == document
    assert 'prefixes = ["10.66.1.1/32", "a,\\nb"]\n' in text
    assert "ports = [1, 2]\n" in text
