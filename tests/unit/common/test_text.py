"""Hostile text is escaped where it enters a client, and honest text stays as it is."""

import json

import pytest

from wgmap.text import MAX_LINE, loads, one_line


@pytest.mark.parametrize("ensure_ascii", [True, False])
@pytest.mark.parametrize("control", ["\x1b", "\n", "\r", "\x7f", "\x9b", "\u2028", "\u202e"])
def test_a_control_character_is_escaped_in_keys_and_values_at_any_depth(
    control: str, ensure_ascii: bool
) -> None:
    def answer(word: str) -> object:
        return [{word: [word, {"detail": word, "text": [word]}], "count": 1}]

    data = json.dumps(answer(control), ensure_ascii=ensure_ascii).encode()
    assert loads(data) == answer(ascii(control).strip("'"))


def test_escaping_keeps_line_breaks_in_files_and_non_latin_letters_in_descriptions() -> None:
    honest = {"text": "[rules.a]\r\n\tfrom = []\n", "description": "Zoë\u200c  ☕"}
    assert loads(json.dumps(honest).encode()) == honest
    assert loads(json.dumps({"text": "a\rb\x1b\n"}).encode()) == {"text": "a\\rb\\x1b\n"}


@pytest.mark.parametrize(
    "data", ['"\x9b"'.encode("utf-16-le"), b"[" * 100_000], ids=["utf16", "deep"]
)
def test_undecodable_or_too_deeply_nested_json_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"decode|deeply"):
        loads(data)


def test_one_line_escapes_block_characters_and_truncates_long_messages() -> None:
    assert one_line("Zoë:\n █   \xa0 \x1b") == r"Zoë: \u2588 \x1b"
    assert one_line("\u3164\u9f98") == r"\u3164\u9f98"  # a blank and a dense letter
    line = one_line(f"failed {'#' * 10 * MAX_LINE} advice")
    assert (line[:6], line[-6:]) == ("failed", "advice")
    assert len(line) < 2 * MAX_LINE
