"""Policy files: valid input, and the line number and message of each error."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.builders.policies import rule
from wgmap.errors import ConfigError
from wgmap_cluster.policy import file
from wgmap_cluster.policy.rules import Document

GOOD = rule("good", "web env=prod", "db", "tcp/5432", "udp/6000-6100")  # lines 1 to 4


def refusal(text: str, limits: file.Limits = file.OPERATOR_LIMITS) -> str:
    with pytest.raises(ConfigError) as caught:
        file.parse(text, limits)
    return str(caught.value)


@pytest.mark.parametrize(
    ("bad", "line", "reason"),
    [
        (rule("bad", "web", "db", "tcp/0"), 8, "outside of 1 to 65535"),
        (rule("bad", "web", "db", "tcp/65536"), 8, "outside of 1 to 65535"),
        (rule("bad", "web", "db", "udp/9-1"), 8, "reversed range"),
        (rule("bad", "web", "db", "22"), 8, "not of the form tcp/22"),
        (rule("bad", "web", "db", "ip/6"), 8, "is tcp; use that name"),
        (rule("bad", "web", "db"), 5, "ports: is missing"),
        (rule("bad", "web", "db") + "ports = []", 8, "at least one string"),
        (rule("bad", "web", "db", "*") + "port = 1", 9, "unknown key"),
        (rule("bad", "web", "router 10.0.0.1/24", "*"), 7, "host bits"),
        (rule("bad", "10.0.0.0/24", "db", "*"), 6, "names no tag"),
        (rule("bad", "", "db", "*"), 6, "names no tag"),
        (rule("bad", "* web", "db", "*"), 6, "neither a tag"),
        (rule("bad", "env=a env=b", "db", "*"), 6, "env"),
        (rule("bad", "web", "db", "*", same=["a=b"]), 9, "not the key of a tag"),
    ],
)
def test_a_bad_rule_is_refused_with_its_name_and_line(bad: str, line: int, reason: str) -> None:
    message = refusal(GOOD + bad)
    assert message.startswith(f"rule bad (line {line}): ")
    assert reason in message


@pytest.mark.parametrize(
    ("checks", "message"),
    [
        ('allow = ["tcp/22"]', "test 2 (line 12): allow: no rule allows tcp/22"),
        ('allow = ["udp/6000-6101"]', "test 2 (line 12): allow: no rule allows udp/6000-6101"),
        ('deny = ["udp/6100-7000"]', "test 2 (line 12): deny: a rule allows udp/6100-7000"),
        ('deny = ["*"]', "test 2 (line 12): deny: a rule allows *"),
        ("", "test 2 (line 9): it checks nothing"),
    ],
)
def test_a_policy_file_with_a_failing_embedded_test_is_refused(checks: str, message: str) -> None:
    pair = '[[tests]]\nfrom = "web env=prod"\nto = "db"\n'
    passing = f'{GOOD}{pair}allow = ["tcp/5432", "udp/6001"]\n'
    assert file.parse(passing).checks == 2
    assert refusal(passing + pair + checks).startswith(message)


def test_the_guides_example_is_valid() -> None:
    guide = Path(__file__).parents[4] / "docs/customers/access-rules.md"
    example = guide.read_text().partition("```toml\n")[2].partition("```")[0]
    assert file.parse(example).checks == 2


def test_a_misspelled_table_does_not_silently_deny_everything() -> None:
    assert refusal(GOOD + "[rule.other]").startswith("'rule' (line 5): a policy has only")
    assert "line 5" in refusal(GOOD + "same = \n")


def test_a_tenants_policy_file_has_lower_size_limits() -> None:
    text = "".join(rule(f"r{number}", "a", "b", "*") for number in range(700))
    assert len(file.parse(text).document.rule_set.rules) == 700
    assert "more than 2000 items" in refusal(text, file.TENANT_LIMITS)
    assert "bytes" in refusal("#\n" * 100_000, file.TENANT_LIMITS)


def test_a_policy_round_trips_through_its_encoding_and_a_damaged_one_denies_everything() -> None:
    document = file.parse(GOOD).document
    assert Document.decode(document.encode()) == document
    assert Document.decode(document.encode()[:-20]).rule_set.rules == ()


@pytest.mark.slow
@given(st.integers(0, len(GOOD)), st.integers(0, 8), st.text(max_size=8))
def test_any_edit_of_a_policy_file_parses_or_gives_a_printable_error(
    at: int, cut: int, new: str
) -> None:
    text = GOOD[:at] + new + GOOD[at + cut :]
    try:
        result = file.parse(text).document.text
    except ConfigError as error:
        result = text if str(error).isprintable() else str(error)
    assert result == text
