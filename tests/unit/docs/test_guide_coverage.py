"""tests/e2e/documents covers every command in the guides, and its parser works."""

import re

import pytest

from support.documents import pages
from support.documents.pages import GUIDES, WORKSTATION, Step

FOR_PROVIDERS = "customers/public-addresses", "customers/handoff"
FOLLOWED = ("start/quickstart", "deploy/wg-quick", *FOR_PROVIDERS, *pages.MONTH, *GUIDES)


@pytest.mark.parametrize("name", FOLLOWED)
def test_every_command_of_a_guide_is_run(name: str) -> None:
    text = pages.read(name)
    languages = re.findall(r"^ *```(.*)", text, re.MULTILINE)[::2]
    assert "console" in languages
    assert set(languages) <= {"console", "nginx", "toml", "yaml"}
    typed = "\n".join(
        step.command for document in FOLLOWED for step in pages.steps(pages.read(document))
    )
    mentioned = re.findall(r"`((?:wgmap[a-z-]*|wg|sudo|make|apt|systemctl|ssh) [^`]+)`", text)
    assert [document for document in mentioned if document not in typed] == []


def test_a_block_is_split_into_hosts_commands_and_output() -> None:
    text = "```console\n$ one \\\n  two\nout\na,b# cat <<END\nin\nEND\n```\n"
    assert list(pages.steps(text)) == [
        Step(WORKSTATION, "one \\\n  two", "out"),
        Step("a", "cat <<END\nin\nEND", ""),
        Step("b", "cat <<END\nin\nEND", ""),
    ]


@pytest.mark.parametrize(
    ("shown", "printed", "values"),
    [
        ("...\nkey  <a key> in 0.1 s", "x\ny\nkey K+= in 12 s", {"<a key>": "K+="}),
        ("see ...", "see this", {}),
        ("see ...", "see this\nand this", None),
        ("", "a warning", None),
        ("1 received", "64 bytes: icmp_seq=1 ttl=64 (DUP!)\n1 received", {}),
        ("1 received", "64 bytes: icmp_seq=2 ttl=64 (DUP!)\n1 received", None),
        ("1 received", "0 received", None),
        ("at 10.66.0.1", "at 10.66.0.2", None),
    ],
)
def test_printed_output_is_matched_against_the_output_that_a_guide_shows(
    shown: str, printed: str, values: dict[str, str] | None
) -> None:
    assert pages.compare(shown, printed) == values
