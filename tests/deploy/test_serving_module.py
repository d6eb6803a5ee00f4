"""The module ``serving`` waits as long as a shared gateway's machine makes progress."""

import json
from collections.abc import Iterable
from itertools import chain, count, cycle, repeat
from types import SimpleNamespace
from typing import Any
from unittest import mock

from support.ansible_plugins import FakeAnsibleModule, load, run_module

SERVING = load("modules", "serving")
TIMEOUT_S = 10  # Each poll takes a second.


def status(unserved: int, *problems: str) -> str:
    tenants = [{"name": f"t{number}", "problem": "starting"} for number in range(unserved)]
    return json.dumps({"problems": problems, "tenants": [*tenants, {"name": "ok", "problem": ""}]})


def wait(statuses: Iterable[str], *ignored: str) -> tuple[dict[str, Any], int]:
    """Run the module on a series of statuses; return its result, and how many it has read."""
    answers = mock.Mock(side_effect=((0, text, "") for text in statuses))
    clock = SimpleNamespace(monotonic=lambda: answers.call_count, sleep=lambda _: None)
    with (
        mock.patch.object(FakeAnsibleModule, "run_command", answers),
        mock.patch.object(SERVING, "time", clock),
    ):
        return run_module(SERVING, ignored=ignored, timeout_s=TIMEOUT_S), answers.call_count


def test_a_slow_start_may_take_many_times_the_timeout() -> None:
    first = "", status(0, "it has no list of tenants yet")
    slowly = (status(20 - poll // (TIMEOUT_S - 1)) for poll in count())
    assert wait(chain(first, slowly)) == ({"changed": False}, 2 + 20 * (TIMEOUT_S - 1) + 1)


def test_a_tenant_that_comes_and_goes_does_not_move_the_deadline() -> None:
    result, polls = wait(cycle([status(1), status(2)]))
    assert polls == 1 + TIMEOUT_S
    assert result["failed"]
    assert "tenant t0: starting" in result["msg"]


def test_only_the_ignored_tenants_may_stay_unserved() -> None:
    assert wait(repeat(status(2)), "t0", "t1") == ({"changed": False}, 1)
    assert wait(repeat(status(2)), "t0")[0]["failed"]


def test_a_problem_of_the_machine_fails_though_all_tenants_are_served() -> None:
    result, _ = wait(repeat(status(0, "report: the token is not valid")))
    assert result["msg"].startswith("report: the token is not valid")
