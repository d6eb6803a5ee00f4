"""The shape of log lines: one line each, nothing secret, whatever the values are."""

import io
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from wgmap.daemon import log
from wgmap.wg.keys import PrivateKey


def lines(stream: io.StringIO) -> list[str]:
    return stream.getvalue().splitlines()


def test_one_event_is_one_line_of_key_and_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("JOURNAL_STREAM", raising=False)
    stream = io.StringIO()
    log.setup("wgmap-server", stream=stream)
    log.Logger("replica").info("register taken", peer="a1", detail="two\nlines here", ttl=3)
    (line,) = lines(stream)
    assert line.endswith('info replica: register taken peer=a1 detail="two\\nlines here" ttl=3')
    assert "wgmap-server[" in line


def test_a_log_file_is_truncated_at_its_size_limit(tmp_path: Path) -> None:
    path = tmp_path / "agent.log"
    with path.open("w") as file:
        log.setup("wgmap-agent", stream=file, max_bytes=1000)
        for number in range(100):
            log.Logger("agent").info("event", number=number)
            assert path.stat().st_size < 1200
    assert path.read_text().endswith("event number=99\n")
    assert "\0" not in path.read_text()


def test_under_journald_a_line_starts_with_its_priority_and_has_no_timestamp(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("JOURNAL_STREAM", "8:123")
    stream = io.StringIO()
    log.setup("wgmap-server", stream=stream)
    log.Logger("raft").warning("leader lost")
    log.Logger("raft").error("disk full")
    assert lines(stream) == ["<4>raft: leader lost", "<3>raft: disk full"]


def test_private_keys_and_raw_bytes_are_not_logged() -> None:
    private = PrivateKey.generate()
    text = log.render("made", {"private": private, "raw": private.reveal(), "key": private.public})
    assert private.encode() not in text
    assert "raw=<32-bytes>" in text.replace('"', "")
    assert str(private.public) in text


def test_debug_events_are_logged_only_when_verbose_and_long_values_are_truncated() -> None:
    stream = io.StringIO()
    log.setup("x", stream=stream)
    log.Logger("a").debug("hidden")
    log.setup("x", verbose=True, stream=stream)
    log.Logger("a").debug("shown", text="y" * 10_000)
    (line,) = lines(stream)
    assert "shown" in line
    assert len(line) < 1000


def test_control_characters_in_an_event_stay_on_one_line() -> None:
    assert log.render("bad\nevent\x1b[0m", {}) == "bad\\nevent\\u001b[0m"


def test_a_tenant_s_lines_carry_its_name_and_leave_the_others_their_quota(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log, "now", lambda: 0.0)
    stream = io.StringIO()
    log.setup("wgmap-worker", stream=stream)
    logger = log.Logger("agent")

    sources = {tenant: log.Source(tenant) for tenant in ("evil", "acme")}

    def start(tenant: str, count: int) -> None:
        sources[tenant].attach()
        for _ in range(count):
            logger.info("event")

    with ThreadPoolExecutor(1) as evil, ThreadPoolExecutor(1) as acme:
        evil.submit(start, "evil", 150).result()
        acme.submit(start, "evil", 150).result()  # All of a tenant's threads share its quota.
        acme.submit(start, "acme", 1).result()
        logger.info("event")
        monkeypatch.setattr(log, "now", lambda: 60.0)
        evil.submit(start, "evil", 1).result()
    assert [line.partition("agent: ")[2] for line in lines(stream)] == [
        *["event tenant=evil"] * 200,
        "event tenant=acme",
        "event",
        "event tenant=evil suppressed_lines=100",
    ]
