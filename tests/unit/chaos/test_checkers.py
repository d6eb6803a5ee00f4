"""Each checker accepts a valid history, detects a violation, and reports an empty check."""

from pathlib import Path
from typing import Any

import pytest

from support.builders.chaos_run import RUN
from wgmap.errors import ConfigError
from wgmap_chaos.checkers import (
    agreement,
    convergence,
    dataflow,
    durability,
    health,
    hostile,
    mapping,
    notifications,
    revocation,
    staleness,
    tenants,
)
from wgmap_chaos.checkers import (
    all as checkers,
)
from wgmap_chaos.history import file
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import (
    Call,
    DeviceDump,
    Digest,
    Fault,
    Final,
    Flow,
    HostilePeer,
    Logged,
    Op,
    Outcome,
    Record,
    Sample,
    Settled,
    Vanished,
)

EID = "10.66.200.1/32"


def told(*records: Record) -> History:
    history = History()
    for record in (RUN, *records):
        history.add(record)
    return history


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


def fault(name: str, begun: float, *, data: bool = False, roles: tuple[str, ...] = ()) -> Fault:
    return Fault(
        name=name,
        targets=("ms1",),
        roles=roles,
        data=data,
        begun=begun,
        effective=begun + 1,
        healing=begun + 2,
        healed=begun + 3,
    )


# ------------------------------------------------------------------------------ linearizability


def test_registers_in_the_order_of_their_numbers() -> None:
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
def test_what_no_order_explains(wrong: tuple[Call, ...]) -> None:
    result = mapping.check(told(*wrong))
    assert result.word == "BROKEN"
    assert EID in result.broken[0]


def test_a_registration_that_was_sent_twice_may_be_answered_with_a_later_one() -> None:
    """A refresh saw the first copy; the second arrived when the later registration was in force."""
    first = register(1, 0.0, took=3.0, result=2)
    later = register(2, 1.5, took=1.0)
    seen = shown(1, 1.0, Op.REFRESH)
    assert mapping.check(told(first, seen, later)).held
    assert not mapping.check(told(first, seen)).held  # the answer was never registered


def test_nothing_was_tested_where_nothing_was_done() -> None:
    assert [verdict.word for verdict in checkers.check(told())] == ["not tested"] * len(
        checkers.CHECKERS
    )


# ----------------------------------------------------------------------------------- durability


def test_all_that_was_acknowledged_is_there() -> None:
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
def test_what_was_acknowledged_and_is_missing(call: Call, text: str) -> None:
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
        ("ms2", 6, "b", "not tested"),
    ],
)
def test_digests_at_one_index_must_be_equal(
    server: str, index: int, digest: str, verdict: str
) -> None:
    first = Digest(server="ms1", index=5, digest="a")
    second = Digest(server=server, index=index, digest=digest)
    assert agreement.check(told(first, second)).word == verdict


def test_a_scenario_chooses_its_checkers_by_the_names_of_their_results() -> None:
    assert [result.checker for result in checkers.check(told())] == list(checkers.CHECKERS)
    history = History(runs=[RUN.model_copy(update={"checkers": ("health",)})])
    assert [result.checker for result in checkers.check(history)] == ["health"]


def test_what_nobody_registered() -> None:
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


def test_a_revoked_key_authoritatively_and_a_registration_of_its_peer() -> None:
    history = told(register(1, 0.0), operated(Op.REVOKE, "l1", 1.0), shown(1, 1.6))
    history.add(register(2, 1.7))
    served = revocation.check(history).broken
    assert len(served) == 2
    assert "took a registration of l1" in served[0]
    assert "0.100 s after its revocation" in served[1]


# -------------------------------------------------------------------------------- hostile peers


def dump(at: float, **prefixes: int) -> DeviceDump:
    return DeviceDump(agent="a1", at=at, prefixes=prefixes)


def attacked(*records: Record, accepted: int = 1) -> History:
    """Return a history in which the revocation of x0 is acknowledged at 20.5."""
    peer = HostilePeer(name="x0", sent=9, accepted=accepted)
    return told(peer, operated(Op.REVOKE, "x0", 20.0), *records)


def test_an_agent_drops_a_hostile_peer_in_time() -> None:
    assert hostile.check(attacked(dump(1.0, x0=128), dump(22.4, x0=1), dump(23.0))).held


@pytest.mark.parametrize("prefixes", [0, 1])
def test_an_agent_keeps_a_revoked_peer(prefixes: int) -> None:
    (text,) = hostile.check(attacked(dump(22.6, x0=prefixes), dump(90.0))).broken
    assert "a1 still held the revoked x0 at 22.600" in text


def test_an_agent_holds_more_prefixes_than_servers_name() -> None:
    (text,) = hostile.check(attacked(dump(1.0, x0=129), dump(2.0, x0=1), dump(23.0))).broken
    assert "a1 held 129 prefixes of x0" in text


def test_a_fault_near_a_revocation_excuses_an_agent_until_convergence() -> None:
    faults = fault("cut", 19.0), fault("cut", 60.0)
    assert hostile.check(attacked(*faults, dump(92.9, x0=1), dump(94.0))).held
    assert hostile.check(attacked(*faults, dump(93.1, x0=1), dump(94.0))).broken
    assert hostile.check(attacked(fault("cut", 1.0), faults[1], dump(23.0, x0=1))).broken


@pytest.mark.parametrize(
    "history",
    [
        attacked(dump(1.0), dump(23.0)),
        attacked(dump(1.0, x0=1)),
        attacked(dump(1.0, x0=1), dump(23.0), accepted=0),
    ],
    ids=["no agent knew it", "no later dump", "no registration"],
)
def test_a_hostile_peer_without_effect_proves_nothing(history: History) -> None:
    assert hostile.check(history).word == "not tested"


# -------------------------------------------------------------------------------------- tenants


@pytest.mark.parametrize(
    ("calls", "word"),
    [
        ((shown(1, 1.0), shown(0, 2.0, Op.TRESPASS)), "held"),
        ((shown(0, 1.0), shown(0, 2.0, Op.TRESPASS)), "not tested"),
        ((shown(1, 1.0), shown(1, 2.0, Op.TRESPASS, is_foreign=True)), "BROKEN"),
        ((shown(1, 1.0, Op.NOTIFIED, is_foreign=True),), "BROKEN"),
    ],
)
def test_no_client_sees_a_key_of_another_tenant(calls: tuple[Call, ...], word: str) -> None:
    assert tenants.check(told(*calls)).word == word


# ------------------------------------------------------------------------------------ staleness


def test_an_answer_within_the_bound() -> None:
    assert staleness.check(told(register(1, 0.0), register(2, 2.0), shown(1, 3.0))).held
    old = told(register(1, 0.0), register(2, 2.0), shown(1, 3.2, authoritative=False))
    assert not staleness.check(old).broken


def test_an_answer_beyond_the_bound_and_a_stale_refresh() -> None:
    history = told(register(1, 0.0), register(2, 2.0), shown(1, 3.2), shown(1, 2.2, Op.REFRESH))
    assert len(staleness.check(history).broken) == 2


def test_answers_after_a_revocation_are_left_to_another_checker() -> None:
    history = told(register(1, 0.0), shown(1, 0.5), operated(Op.REVOKE, "l1", 1.0), shown(0, 9.0))
    assert staleness.check(history).held


# -------------------------------------------------------------------------------------- pushes


def pushed(number: int, at: float) -> Call:
    return Call(
        who="l2", op=Op.NOTIFIED, key=EID, result=number, begun=at, ended=at, outcome=Outcome.OK
    )


def test_who_asked_is_notified_in_time_or_of_more() -> None:
    history = told(register(1, 0.0), shown(1, 1.0), register(2, 2.0), pushed(2, 3.0))
    assert notifications.check(history).held
    later = told(register(1, 0.0), shown(1, 1.0), register(2, 2.0), register(3, 2.5))
    later.add(pushed(3, 3.0))
    assert notifications.check(later).checked == 2
    assert notifications.check(later).held


@pytest.mark.parametrize("heard", [(), (pushed(1, 3.0),), (pushed(2, 4.2),)])
def test_who_is_not_told_in_time(heard: tuple[Call, ...]) -> None:
    history = told(register(1, 0.0), shown(1, 1.0), register(2, 2.0), *heard)
    assert "l2 asked" in notifications.check(history).broken[0]


def test_who_was_revoked_meanwhile_is_not_notified() -> None:
    asked = (register(1, 0.0), shown(1, 1.0), register(2, 2.0))
    assert notifications.check(told(*asked, operated(Op.REVOKE, "l2", 2.5))).word == "not tested"
    assert not notifications.check(told(*asked, operated(Op.REVOKE, "l2", 4.5))).held


def test_pushes_are_judged_in_the_calm_only() -> None:
    history = told(register(1, 0.0), shown(1, 1.0), register(2, 9.0), fault("kill", 4.0))
    assert notifications.check(history).word == "not tested"


# ----------------------------------------------------------------------------------- data flows


def flow(*lost: float) -> Flow:
    ends: dict[str, Any] = {"source": "a1", "target": "a2", "begun": 0.0, "ended": 60.0}
    return Flow(name="a1>a2", interval_s=0.05, sent=1200, lost=lost, **ends)


def test_losses_in_a_fault_of_the_data_plane_are_excused() -> None:
    result = dataflow.check(
        told(flow(19.6, 20.0, 27.9), fault("moved", 20.0, data=True), fault("kill", 40.0))
    )
    assert result.held
    assert result.checked == 60


@pytest.mark.parametrize(
    ("at", "what"),
    [(41.0, "kill"), (50.0, "no fault at all"), (28.1, "no"), (19.4, "no fault at all")],
)
def test_a_loss_that_nothing_excuses(at: float, what: str) -> None:
    history = told(flow(at), fault("moved", 20.0, data=True), fault("kill", 40.0))
    (text,) = dataflow.check(history).broken
    assert what in text


@pytest.mark.parametrize(
    ("begun", "is_outage", "lost", "held"),
    [
        (22.0, True, (29.9,), True),
        (22.0, True, (30.1,), False),
        (22.0, False, (29.9,), False),
        (26.0, True, (25.2, 33.9), True),
        (26.0, True, (25.9, 33.9), False),
        (29.0, True, (33.9,), False),
    ],
    ids=["together", "too long", "a quorum remains", "not recovered", "recovered", "later"],
)
def test_the_grace_period_waits_for_a_quorum(
    begun: float, is_outage: bool, lost: tuple[float, ...], held: bool
) -> None:
    other = fault("kill", begun).model_copy(update={"is_outage": is_outage})
    history = told(flow(*lost), fault("moved", 20.0, data=True), other, fault("kill", 50.0))
    assert dataflow.check(history).held is held


@pytest.mark.parametrize(("target", "word"), [("ms1", "not tested"), ("a3", "BROKEN")])
def test_only_a_relayed_flow_depends_on_servers(target: str, word: str) -> None:
    killed = fault("kill", 40.0).model_copy(update={"targets": (target,)})
    relayed = flow(41.0).model_copy(update={"is_relayed": True})
    assert dataflow.check(told(relayed, killed)).word == word
    assert dataflow.check(told(flow(41.0), killed)).broken


@pytest.mark.parametrize(("targets", "is_broken"), [(("a1", "a2"), False), (("a3", "a4"), True)])
def test_a_suspension_excuses_only_its_own_tenant(
    targets: tuple[str, ...], is_broken: bool
) -> None:
    scope = {"targets": targets, "suspends_tenant": True}
    suspension = fault("suspended", 40.0).model_copy(update=scope)
    assert bool(dataflow.check(told(flow(41.0), suspension)).broken) is is_broken


def rotated(who: str, begun: float, ended: float | None) -> Call:
    outcome = Outcome.UNKNOWN if ended is None else Outcome.OK
    return Call(who="o", op=Op.ROTATE, key=who, begun=begun, ended=ended, outcome=outcome)


@pytest.mark.parametrize("who", ["a1", "a2"])
def test_a_moment_of_silence_while_the_key_of_one_end_rotates(who: str) -> None:
    lost = tuple(41.0 + number / 20 for number in range(9))
    history = told(flow(*lost), rotated(who, 40.9, 42.0), fault("kill", 50.0))
    assert dataflow.check(history).held
    history.calls[0] = rotated(who, 40.9, None)  # the end time is unknown
    assert dataflow.check(history).held
    history.calls[0] = rotated(who, 40.5, 40.8)  # the peer's handshake comes after that
    assert dataflow.check(history).held


@pytest.mark.parametrize(
    ("rotated_at", "killed", "killed_at", "is_broken"),
    [(41, "a1", 44, False), (41, "a3", 44, True), (41, "a1", 48, True), (30, "a1", 44, True)],
    ids=["just after", "somebody else", "a later kill", "an earlier rotation"],
)
def test_an_agent_that_is_killed_after_a_rotation_loses_its_queue(
    rotated_at: float, killed: str, killed_at: float, is_broken: bool
) -> None:
    lost = tuple(41.0 + number / 20 for number in range(24))
    kill = fault("kill", killed_at).model_copy(update={"targets": (killed,), "roles": ("agent",)})
    history = told(flow(*lost), rotated("a1", rotated_at - 0.1, rotated_at), kill)
    assert bool(dataflow.check(history).broken) is is_broken


@pytest.mark.parametrize(
    ("turn", "packets"),
    [(rotated("a1", 40.9, 42.0), 12), (rotated("a3", 40.9, 42.0), 3), (rotated("a1", 30, 39), 3)],
    ids=["for too long", "of somebody else", "over before"],
)
def test_a_silence_that_no_rotation_excuses(turn: Call, packets: int) -> None:
    lost = tuple(41.0 + number / 20 for number in range(packets))
    (text,) = dataflow.check(told(flow(*lost), turn, fault("kill", 50.0))).broken
    assert f"{packets} lost" in text


@pytest.mark.parametrize(("who", "held"), [("a2", True), ("a1", False), ("a3", False)])
def test_a_key_that_the_other_agent_could_not_learn(who: str, held: bool) -> None:
    """A killed agent learns the key after its restart; its own rotation excuses no loss."""
    lost = tuple(41.0 + number / 20 for number in range(40))
    killed = fault("kill", 40.5, roles=("agent",)).model_copy(update={"targets": ("a1",)})
    assert dataflow.check(told(flow(*lost), rotated(who, 40.9, 41.2), killed)).held is held


def test_a_rotation_that_was_refused_excuses_nothing() -> None:
    refused = rotated("a1", 40.9, 42.0).model_copy(update={"outcome": Outcome.FAIL})
    assert dataflow.check(told(flow(41.0), refused, fault("kill", 50.0))).broken


# ---------------------------------------------------------------------------------- convergence


def test_all_is_well_in_the_end() -> None:
    same = [final(f"ms{n}", 1) for n in (1, 2, 3)]
    assert convergence.check(told(Settled(what="digests", duration_s=3.0), *same)).held


@pytest.mark.parametrize(
    "ends",
    [
        (Settled(what="a1 and a2", duration_s=31.0), *(final(f"ms{n}", 1) for n in (1, 2, 3))),
        (Settled(what="a1 and a2", duration_s=None), *(final(f"ms{n}", 1) for n in (1, 2, 3))),
        (final("ms1", 1), final("ms2", 1), final("ms3", 1, digest="other")),
        (final("ms1", 1), final("ms2", 1), final("ms3", 2)),
        (final("ms1", 1), final("ms2", 1), final("ms3", 1).model_copy(update={"numbers": {}})),
    ],
)
def test_an_end_that_is_not_well(ends: tuple[Record, ...]) -> None:
    assert convergence.check(told(*ends)).broken


def test_a_server_that_says_nothing_at_the_end_is_no_proof() -> None:
    assert not convergence.check(told(Settled(what="d", duration_s=1.0), final("ms1", 1))).held


# --------------------------------------------------------------------------------------- health


def sample(at: float, rss_mb: float = 50.0, fds: int = 20) -> Sample:
    return Sample(at=at, host="ms1", role="replica", pid=7, rss_mb=rss_mb, fds=fds)


def missed(at: float) -> Vanished:
    return Vanished(host="ms1", role="replica", pid=7, seen=at - 1, missed=at)


def test_a_process_that_a_fault_ended_and_one_that_is_steady() -> None:
    history = told(*(sample(float(at)) for at in range(100)), missed(41.0))
    history.add(fault("kill", 40.0, roles=("replica",)))
    assert health.check(history).held


@pytest.mark.parametrize(
    "roles", [(), ("responder",)], ids=["a fault that ends nothing", "another process"]
)
def test_a_process_that_ended_by_itself(roles: tuple[str, ...]) -> None:
    history = told(sample(1.0), missed(41.0), fault("kill", 40.0, roles=roles))
    assert "ended by itself" in health.check(history).broken[0]


def test_a_rotation_excuses_no_exit_of_wireguard() -> None:
    lost = Vanished(host="a1", role="wireguard dat", pid=7, seen=40.0, missed=41.0)
    assert health.check(told(sample(1.0), lost, rotated("a1", 39.0, 40.5))).broken


def test_a_machine_that_was_lost_with_its_devices() -> None:
    lost = Vanished(host="ms1", role="wireguard msh", pid=7, seen=40.0, missed=41.0)
    reboot = fault("reboot", 40.0, roles=("wireguard",))
    assert health.check(told(sample(1.0), lost, reboot)).held
    assert not health.check(told(sample(1.0), lost, fault("kill", 40.0, roles=("replica",)))).held


def test_a_traceback_and_what_grows() -> None:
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


def test_a_history_is_read_as_it_was_written(tmp_path: Path) -> None:
    records: list[Record] = [RUN, register(1, 1.0), shown(1, 2.0), fault("kill", 3.0), flow(1.0)]
    with file.Recorder(tmp_path / file.NAME) as recorder:
        for record in records:
            recorder.add(record)
    assert file.read(tmp_path / file.NAME) == told(*records[1:])


def test_a_line_that_is_wrong_is_named(tmp_path: Path) -> None:
    path = tmp_path / file.NAME
    path.write_text(RUN.model_dump_json() + '\n{"kind": "call", "typo": 1}\n')
    with pytest.raises(ConfigError, match="line 2"):
        file.read(path)
    with pytest.raises(ConfigError, match="No such file"):
        file.read(tmp_path / "absent")
