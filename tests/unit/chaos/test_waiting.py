import pytest

from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.waiting import SCALE_VARIABLE, Deadline


def test_the_time_scale_lengthens_and_shortens_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    for scale, least, most in (("0.001", 0.0, 0.02), ("10", 190.0, 200.0)):
        monkeypatch.setenv(SCALE_VARIABLE, scale)
        assert least <= Deadline(20.0).remaining <= most


def test_the_time_scale_never_shortens_a_cleanup_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    for scale, least, most in (("0.001", 19.0, 20.0), ("10", 190.0, 200.0)):
        monkeypatch.setenv(SCALE_VARIABLE, scale)
        assert least <= Deadline(20.0, may_shrink=False).remaining <= most


def test_a_timeout_error_names_the_awaited_event(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SCALE_VARIABLE, "0.001")
    with pytest.raises(LabError, match="not within 0 s: the end"):
        Deadline(0.1).wait(lambda: False, lambda: "the end", poll_s=0.0)
    assert Deadline(0.1).wait(lambda: 7, lambda: "never") == 7
    monkeypatch.setenv(SCALE_VARIABLE, "-1")
    with pytest.raises(LabError, match="a number from 0 to 1000"):
        Deadline(1.0)


def test_restarting_a_deadline_resets_its_timeout_unless_it_was_explicitly_expired(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(SCALE_VARIABLE, "1")
    monkeypatch.setattr("wgmap.clock.now", lambda: 0.0)
    deadline = Deadline(20.0)
    monkeypatch.setattr("wgmap.clock.now", lambda: 15.0)
    deadline.restart()
    assert deadline.remaining == 20.0
    deadline.expire()
    deadline.restart()
    assert deadline.remaining == 0.0
