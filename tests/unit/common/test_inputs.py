"""Users' files are read only up to a limit, and a refusal names file and cause."""

import io
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from wgmap import config
from wgmap.errors import ConfigError
from wgmap.inputs import STANDARD_INPUT, decode, read_file, read_first_line

ENDLESS = Path("/dev/zero")


def test_an_endless_file_is_refused_with_the_limit():
    with pytest.raises(ConfigError, match=r"^/dev/zero: over 100 bytes$"):
        read_file(ENDLESS, 100)
    with pytest.raises(ConfigError, match=r"^/dev/zero: this is not text"):
        read_first_line(ENDLESS, 100)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\n456\n"])
def test_the_end_of_a_line_does_not_count_towards_its_limit(monkeypatch, end, encoding):
    def read(text):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode(encoding))))
        return read_first_line(STANDARD_INPUT, 3)

    assert read("123" + end) == "123"
    with pytest.raises(ConfigError, match=r"^the input: line 1: longer than 3 bytes$"):
        read("1234" + end)


TEXTS = st.text(st.characters(codec="utf-8", exclude_characters="\0\ufeff"))
GERMAN = st.lists(st.sampled_from(["Müller", "Straße", "Café", "1042", ";", "\r\n", "€", "Öz"]))


@given(TEXTS, st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]))
@example("Ã©", "utf-8")
@example("name;1\n" * 500 + "Müller", "utf-8")
@example("+/v8-", "utf-8")
def test_unicode_is_never_misread(text, encoding):
    assert decode(text.encode(encoding), "file") == text


@given(GERMAN.map(" ".join))
def test_windows_1252_is_read(text):
    assert decode(text.encode("cp1252"), "file") == text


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
