"""Reading and writing configuration files."""

import tomllib

import pytest
from pydantic import TypeAdapter

from wgmap.config import Address6Field, Network6Field, to_toml


def test_arrays_of_plain_values_stay_on_one_line() -> None:
    document = {
        "agent": {"prefixes": ["10.66.1.1/32", "a,\nb"], "ports": [1, 2], "none": []},
        "tables": [{"name": "ms1"}, {"name": "ms2"}],
    }
    text = to_toml(document)
    assert tomllib.loads(text) == document
    assert 'prefixes = ["10.66.1.1/32", "a,\\nb"]\n' in text
    assert "ports = [1, 2]\n" in text


@pytest.mark.parametrize("field", [Address6Field, Network6Field])
def test_an_ipv6_address_with_a_zone_id_is_rejected(field: type) -> None:
    """A zone can be any text, and a server's control prefix is printed into the rules for nft."""
    with pytest.raises(ValueError, match="has a zone"):
        TypeAdapter(field).validate_python("fd77::%\nflush ruleset")
