"""The supervisor's decisions, in simulated time."""

from wgmap_agent.core.problems import Note
from wgmap_agent.shared_gateway.core import (
    CHECK_S,
    MAX_SILENCE_S,
    MAX_STARTING,
    RETRY_S,
    START_S,
    STARTING,
    Core,
    Start,
    Version,
)


def versions(count: int, digest: str = "new") -> dict[int, Version]:
    return {slot: Version(f"tenant{slot}", digest) for slot in range(count)}


def core_with(count: int) -> Core:
    core = Core()
    core.on_list(versions(count), {})
    return core


def test_no_tenant_is_removed_until_a_list_from_the_servers_omits_it() -> None:
    assert Core().removals(versions(3)) == []
    assert core_with(2).removals(versions(3)) == [2]


def test_a_new_supervisor_starts_only_the_programs_that_have_ended() -> None:
    assert core_with(3).starts(0, versions(3), running={0, 2}) == {1: Start.RESUME}


def test_a_slot_is_emptied_before_a_new_tenant_starts_in_it() -> None:
    core = core_with(2)
    installed = {0: Version("former", "new"), 1: Version("", "")}
    assert core.removals(installed) == [0, 1]
    assert core.starts(0, installed, ()) == {}
    assert core.starts(0, {}, ()) == {0: Start.CREATE, 1: Start.CREATE}


def test_an_upgrade_restarts_a_few_agents_at_a_time() -> None:
    core = core_with(10)
    installed = versions(10, "old")
    assert core.removals(installed) == []
    assert core.starts(0, installed, installed) == dict.fromkeys(range(MAX_STARTING), Start.UPDATE)
    installed |= versions(MAX_STARTING)
    assert core.starts(1, installed, installed) == {}
    core.on_status(2, 0, "")
    assert core.starts(2, installed, installed) == {MAX_STARTING: Start.UPDATE}


def test_agents_that_never_answer_do_not_hold_the_others_up() -> None:
    core = core_with(2 * MAX_STARTING)
    first = core.starts(0, {}, ())
    core.on_silence(1, 0)
    assert core.problem(0) == STARTING
    core.on_silence(START_S, 0)
    assert core.problem(0) == "its agent does not answer"
    second = core.starts(START_S, {}, ())
    assert [*first, *second] == list(range(2 * MAX_STARTING))


def test_an_agent_that_stays_silent_is_restarted() -> None:
    core = core_with(2)
    installed = versions(2)
    restarts = {}
    limit = int(MAX_SILENCE_S)
    for second in range(3 * limit):
        core.on_silence(second, 0)
        if second % (limit // 2):
            core.on_silence(second, 1)
        else:
            core.on_status(second, 1, "its agent is not registered")
        if starts := core.starts(second, installed, installed):
            restarts[second] = starts
    assert restarts == {limit: {0: Start.RESTART}, 2 * limit + 1: {0: Start.RESTART}}


def test_a_failed_start_is_the_tenants_problem_until_it_is_retried() -> None:
    core = core_with(1)
    core.starts(0, {}, ())
    core.on_failure(0, "no memory")
    core.on_status(1, 0, "")
    assert core.problem(0) == "no memory"
    assert core.starts(1, versions(1), {0}) == {}
    assert core.starts(RETRY_S, versions(1), {0}) == {0: Start.RESUME}
    assert core.problem(0) == STARTING


def test_a_tenant_with_a_refused_list_entry_is_reported_and_keeps_running() -> None:
    core = Core()
    core.on_list(versions(2), {0: "other keys"})
    installed = versions(1, "old")
    assert core.removals(installed) == []
    assert core.starts(0, installed, {0}) == {1: Start.CREATE}
    assert core.problem(0) == "other keys"


def test_a_refused_tenant_is_removed_at_a_new_release_or_setting() -> None:
    core = Core()
    wanted = {slot: Version("a", "no files", basis="new") for slot in range(2)}
    core.on_list(wanted, dict.fromkeys(wanted, "its certificate is damaged"))
    kept = {1: Version("a", "files", "signer", "new")}
    assert core.removals({0: Version("a", "files", "signer", "old"), **kept}) == [0]
    assert core.starts(0, kept, {1}) == {}


def test_a_serving_agent_is_checked_less_often() -> None:
    core = core_with(2)
    core.on_status(0, 0, "")
    core.on_status(0, 1, "not registered")
    core.on_list(versions(3), {})
    assert core.checks(1, versions(2)) == [1]
    assert core.checks(CHECK_S, versions(2)) == [0, 1]


def test_notes_are_no_problem_and_last_only_while_their_agent_answers() -> None:
    core = core_with(1)
    notes = (Note("a quota is used up", "find the scan"),)
    core.on_status(0, 0, "", notes)
    assert core.problem(0) == ""
    assert core.notes(0, "tenant0") == notes
    assert core.notes(0, "the slot's next tenant") == ()
    core.on_silence(CHECK_S, 0)
    assert core.notes(0, "tenant0") == ()
