"""Users' files are read only up to a limit, and a refusal names file and cause."""

import io
from pathlib import Path

import pytest

from wgmap import config
from wgmap.errors import ConfigError
from wgmap.inputs import STANDARD_INPUT, read_file, read_lines

ENDLESS = Path("/dev/zero")


def test_an_endless_file_is_refused_with_the_limit():
    with pytest.raises(ConfigError, match=r"^/dev/zero: over 100 bytes$"):
        read_file(ENDLESS, 100)
    with pytest.raises(ConfigError, match=r"^/dev/zero: line 1: longer than 100 bytes$"):
        list(read_lines(ENDLESS, 100))


@pytest.mark.parametrize("end", [b"\n", b"\r\n"])
def test_the_end_of_a_line_does_not_count_towards_its_limit(monkeypatch, end):
    typed = io.BytesIO(end.join((b"123", b"", b"456", b"7890")))
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(typed))
    lines = read_lines(STANDARD_INPUT, 3)
    assert [next(lines) for _ in range(3)] == [b"123", b"", b"456"]
    with pytest.raises(ConfigError, match=r"^the input: line 4: longer than 3 bytes$"):
        next(lines)


def test_a_missing_file_is_named(tmp_path):
    with pytest.raises(ConfigError, match="missing: No such file"):
        read_file(tmp_path / "missing", 100)


@pytest.mark.parametrize(
    ("text", "cause"),
    [("a = " + "[" * 10_000, "nested too deeply"), ("a = " + "1" * 5000, "digits")],
    ids=["nested", "long number"],
)
def test_a_configuration_beyond_the_parsers_limits_is_refused_with_the_cause(tmp_path, text, cause):
    path = tmp_path / "agent.toml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=f"agent.toml: .*{cause}"):
        config.read(path)
