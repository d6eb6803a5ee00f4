"""Each checker accepts a valid history, detects a violation, and reports an empty check."""

from pathlib import Path
from typing import Any

import pytest

from support.builders.chaos_run import RUN, rounds
from support.builders.chaos_run import history as told
from wgmap.errors import ConfigError
from wgmap_chaos.checkers import (
    agreement,
    durability,
    health,
    hostile_tenant,
    mapping,
    revocation,
    staleness,
    tenants,
)
from wgmap_chaos.checkers import (
    all as checkers,
)
from wgmap_chaos.history import file
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.history.records import (
    Call,
    Digest,
    Final,
    Logged,
    Op,
    Outcome,
    Sample,
    Vanished,
    Volley,
)

EID = "10.66.200.1/32"


def register(value: int, begun: float, took: float | None = 0.1, result: int = 0) -> Call:
    ended = None if took is None else begun + took
    outcome = Outcome.UNKNOWN if took is None else Outcome.OK
    return Call(
        who="l1",
        op=Op.REGISTER,
        key=EID,
        value=value,
        begun=begun,
        ended=ended,
        outcome=outcome,
        result=(result or value) if took else None,
        server="ms1",
    )


def shown(number: int, begun: float, op: Op = Op.LOOKUP, **more: Any) -> Call:
    given: dict[str, Any] = {"authoritative": True, "server": "ms2", **more}
    return Call(
        who="l2",
        op=op,
        key=EID,
        result=number,
        begun=begun,
        ended=begun + 0.1,
        outcome=Outcome.OK,
        **given,
    )


def operated(op: Op, name: str, begun: float, outcome: Outcome = Outcome.OK) -> Call:
    return Call(who="o", op=op, key=name, begun=begun, ended=begun + 0.5, outcome=outcome)


def final(server: str, number: int, *, revoked: bool = False, digest: str = "d") -> Final:
    peers = {"l1": revoked, "l2": False}
    return Final(server=server, index=9, digest=digest, peers=peers, numbers={EID: number})


# ------------------------------------------------------------------------------ linearizability


def test_registrations_in_the_order_of_their_numbers_are_linearizable() -> None:
    history = told(
        register(2, 1.0),
        register(1, 2.0, result=2),
        shown(2, 3.0, Op.REFRESH),
        register(4, 4.0, None),
        shown(2, 5.0, Op.REFRESH),
        shown(4, 6.0, Op.REFRESH),
        operated(Op.REVOKE, "l1", 7.0),
        shown(0, 8.0, Op.REFRESH),
    )
    assert mapping.check(history).held


@pytest.mark.parametrize(
    "wrong",
    [
        (register(2, 1.0), register(1, 2.0)),  # an older one took effect
        (register(2, 1.0), register(1, 2.0), shown(1, 3.0, Op.REFRESH)),
        (register(1, 1.0), shown(0, 2.0, Op.REFRESH)),
        (shown(1, 1.0, Op.REFRESH), register(1, 2.0)),
        (register(1, 1.0, None), shown(1, 2.0, Op.REFRESH), shown(0, 3.0, Op.REFRESH)),
        (operated(Op.REVOKE, "l1", 1.0), register(1, 2.0)),
        (register(1, 0.5), operated(Op.REVOKE, "l1", 1.0), shown(1, 2.0, Op.REFRESH)),
    ],
)
def test_a_non_linearizable_history_is_a_violation_that_names_the_eid(
    wrong: tuple[Call, ...],
) -> None:
    result = mapping.check(told(*wrong))
    assert result.word == "BROKEN"
    assert EID in result.broken[0]


def test_a_retransmitted_registration_may_be_answered_with_a_later_registration() -> None:
    """A refresh saw the first copy; the second arrived when the later registration was in force."""
    first = register(1, 0.0, took=3.0, result=2)
    later = register(2, 1.5, took=1.0)
    seen = shown(1, 1.0, Op.REFRESH)
    assert mapping.check(told(first, seen, later)).held
    assert not mapping.check(told(first, seen)).held  # the answer was never registered


def test_every_checker_reports_not_judged_for_an_empty_history() -> None:
    run = RUN.model_copy(update={"minimums": dict.fromkeys(checkers.NAMES, 1)})
    words = {result.checker: result.word for result in checkers.check(told(run=run))}
    assert words == dict.fromkeys((*checkers.NAMES, "completion"), "not judged")


# ----------------------------------------------------------------------------------- durability


def test_durability_holds_if_the_final_state_has_every_acknowledged_write() -> None:
    history = told(
        operated(Op.ENROL, "l1", 0.1),
        register(1, 1.0),
        register(2, 2.0, None),
        operated(Op.ENROL, "lost", 3.0, Outcome.UNKNOWN),
        final("ms1", 2),
        final("ms2", 1),
    )
    assert durability.check(history).held


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (register(7, 1.0), "has 2, and 7 was acknowledged"),
        (operated(Op.ENROL, "l9", 1.0), "l9, enrolled at 1.500, is not there"),
        (operated(Op.REVOKE, "l2", 1.0), "l2, revoked at 1.500, is not revoked"),
    ],
)
def test_a_missing_acknowledged_write_violates_durability(call: Call, text: str) -> None:
    result = durability.check(told(register(2, 0.1), call, final("ms3", 2)))
    assert len(result.broken) == 1
    assert text in result.broken[0]


def test_a_write_that_was_reported_as_not_applied_must_be_absent() -> None:
    end = (register(2, 0.1), final("ms3", 2))
    assert durability.check(told(operated(Op.ENROL, "w1", 1.0, Outcome.FAIL), *end)).held
    rejected = operated(Op.ENROL, "l2", 1.0, Outcome.FAIL)
    (text,) = durability.check(told(rejected, *end)).broken
    assert "l2 is there, but was reported as not applied" in text
    retried = operated(Op.ENROL, "l2", 2.0, Outcome.UNKNOWN)
    assert durability.check(told(rejected, retried, *end)).held


@pytest.mark.parametrize(
    ("server", "index", "digest", "verdict"),
    [
        ("ms2", 5, "a", "held"),
        ("ms2", 5, "b", "BROKEN"),
        ("ms1", 5, "b", "BROKEN"),
        ("ms2", 6, "b", "not judged"),
    ],
)
def test_state_digests_at_the_same_log_index_must_be_equal(
    server: str, index: int, digest: str, verdict: str
) -> None:
    first = Digest(server="ms1", at=1, index=5, digest="a")
    second = Digest(server=server, at=1, index=index, digest=digest)
    assert agreement.check(told(first, second)).word == verdict


def test_different_final_answers_of_two_servers_violate_agreement() -> None:
    assert agreement.check(told(final("ms1", 1), final("ms2", 1))).held
    assert agreement.check(told(final("ms1", 1), final("ms2", 2))).broken


def test_a_final_mapping_that_was_never_registered_is_a_violation() -> None:
    (text,) = durability.check(told(register(2, 0.1), final("ms3", 3))).broken
    assert "3, which nobody registered" in text


# ----------------------------------------------------------------------------------- revocation


def test_a_revoked_key_may_be_shown_non_authoritatively() -> None:
    history = told(
        register(1, 0.0),
        operated(Op.REVOKE, "l1", 1.0),
        shown(1, 1.2),
        shown(1, 2.0, authoritative=False),
        shown(0, 2.0),
    )
    assert revocation.check(history).held


def test_an_authoritative_answer_or_a_registration_for_a_revoked_peer_is_a_violation() -> None:
    history = told(register(1, 0.0), operated(Op.REVOKE, "l1", 1.0), shown(1, 1.6))
    history.add(register(2, 1.7))
    served = revocation.check(history).broken
    assert len(served) == 2
    assert "took a registration of l1" in served[0]
    assert "0.100 s after its revocation" in served[1]


# -------------------------------------------------------------------------------------- tenants


@pytest.mark.parametrize(
    ("calls", "word"),
    [
        ((shown(1, 1.0), shown(0, 2.0, Op.TRESPASS)), "held"),
        ((shown(0, 1.0), shown(0, 2.0, Op.TRESPASS)), "not judged"),
        ((shown(1, 1.0), shown(1, 2.0, Op.TRESPASS, is_foreign=True)), "BROKEN"),
        ((shown(1, 1.0, Op.NOTIFIED, is_foreign=True),), "BROKEN"),
    ],
)
def test_no_client_sees_a_key_of_another_tenant(calls: tuple[Call, ...], word: str) -> None:
    assert tenants.check(told(*calls)).word == word


@pytest.mark.parametrize(
    ("volley", "word"),
    [
        (Volley(attack="PUT", at=60, statuses={200: 8}), "held"),
        (Volley(attack="PUT", at=40, statuses={200: 8}), "not judged"),
        (Volley(attack="PUT", at=60, statuses={429: 8}, error="429"), "not judged"),
        (Volley(attack="PUT", at=40, statuses={200: 7, 500: 1}), "BROKEN"),
    ],
    ids=["served", "silenced early", "only turned away", "a broken handler"],
)
def test_an_attack_counts_only_if_served_and_a_status_500_is_a_violation(
    volley: Volley, word: str
) -> None:
    assert hostile_tenant.check(told(rounds(), volley)).word == word


# ------------------------------------------------------------------------------------ staleness


def test_an_outdated_answer_within_the_staleness_bound_is_no_violation() -> None:
    assert staleness.check(told(register(1, 0.0), register(2, 2.0), shown(1, 3.0))).held
    old = told(register(1, 0.0), register(2, 2.0), shown(1, 3.2, authoritative=False))
    assert not staleness.check(old).broken


def test_an_answer_beyond_the_staleness_bound_and_a_stale_refresh_are_violations() -> None:
    history = told(register(1, 0.0), register(2, 2.0), shown(1, 3.2), shown(1, 2.2, Op.REFRESH))
    assert len(staleness.check(history).broken) == 2


def test_a_mapping_that_a_check_has_confirmed_is_judged_as_an_answer() -> None:
    changes = register(1, 0.0), register(2, 2.0)
    assert staleness.check(told(*changes, shown(2, 3.2, Op.CHECK))).held
    assert staleness.check(told(*changes, shown(1, 3.2, Op.CHECK))).broken


def test_the_staleness_checker_ignores_answers_after_a_revocation() -> None:
    history = told(register(1, 0.0), shown(1, 0.5), operated(Op.REVOKE, "l1", 1.0), shown(0, 9.0))
    assert staleness.check(history).held


@pytest.mark.parametrize(("at", "word"), [(101.5, "held"), (102.5, "BROKEN"), (151, "held")])
def test_a_partitioned_server_may_answer_authoritatively_only_until_its_lease_expires(
    at: float, word: str
) -> None:
    cut = rounds(Effect(("ms2",), minority=("ms2",)))
    assert staleness.check(told(cut, register(1, 0.0), shown(1, at))).word == word


# --------------------------------------------------------------------------------------- health


def sample(at: float, rss_mb: float = 50.0, fds: int = 20) -> Sample:
    return Sample(at=at, host="ms1", role="replica", pid=7, rss_mb=rss_mb, fds=fds)


@pytest.mark.parametrize(
    ("host", "role", "at", "word"),
    [
        ("ms1", "replica", 102, "held"),
        ("ms1", "wireguard msh", 102, "held"),
        ("ms1", "responder", 102, "BROKEN"),
        ("ms2", "replica", 102, "BROKEN"),
        ("ms1", "replica", 202, "BROKEN"),
    ],
)
def test_a_process_exit_is_a_violation_unless_a_fault_of_the_same_round_declares_it(
    host: str, role: str, at: float, word: str
) -> None:
    played = rounds(Effect(("ms1",), ("replica", "wireguard")), ())
    ended = Vanished(host=host, role=role, pid=7, seen=at - 1, missed=at)
    assert health.check(told(played, sample(1.0), ended)).word == word


@pytest.mark.parametrize(
    ("declared", "process", "word"),
    [
        ("responder", "responder-1", "held"),
        ("responder-1", "responder-1", "held"),
        ("responder-1", "responder", "BROKEN"),
        ("responder-1", "responder-2", "BROKEN"),
    ],
)
def test_the_death_of_a_further_responder_may_end_no_other(
    declared: str, process: str, word: str
) -> None:
    played = rounds(Effect(("ms1",), (declared,)), ())
    ended = Vanished(host="ms1", role=process, pid=7, seen=101, missed=102)
    assert health.check(told(played, sample(1.0), ended)).word == word


def test_tracebacks_and_leaks_of_memory_or_file_descriptors_are_violations() -> None:
    history = told(*(sample(at, 50.0 + at, 20 + at) for at in range(130)))
    history.add(Logged(host="ms1", text="Traceback (most recent call last)"))
    logged, memory, descriptors = health.check(history).broken
    assert "Traceback" in logged
    assert "MB" in memory
    assert "descriptors" in descriptors


def test_the_buffers_of_wireguard_go_are_no_leak() -> None:
    grown = [sample(at, 30.0 + at) for at in range(130)]
    wireguard = [sample.model_copy(update={"role": "wireguard ctl"}) for sample in grown]
    assert health.check(told(*wireguard)).held
    assert not health.check(told(*grown)).held
    leaking = [sample.model_copy(update={"rss_mb": sample.rss_mb * 8}) for sample in wireguard]
    assert not health.check(told(*leaking)).held


# ----------------------------------------------------------------------------------- the file


def test_an_invalid_history_file_is_reported_with_its_line_number(tmp_path: Path) -> None:
    path = tmp_path / file.NAME
    path.write_text(RUN.model_dump_json() + '\n{"kind": "call", "typo": 1}\n')
    with pytest.raises(ConfigError, match="line 2"):
        file.read(path)
    with pytest.raises(ConfigError, match="No such file"):
        file.read(tmp_path / "absent")
