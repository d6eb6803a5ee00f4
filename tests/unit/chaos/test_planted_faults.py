"""Planted product bugs that a concurrent injected fault must not hide. Each has a control case."""

import pytest

from support.builders.chaos_run import (
    GATEWAYS,
    SERVER_DOWN,
    broken,
    call,
    dumps,
    during,
    flow,
    revoked_peer,
    rounds,
)
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.history.records import FlowRole, Op

MOMENTS = [5, 99, 100.5, 105, 130, 152, 158, 190]  # in the warm-up, and in each part of a round


@pytest.mark.parametrize("at", MOMENTS)
def test_a_host_that_ignores_a_port_closing_is_detected_at_any_time_in_a_round(at: float) -> None:
    def judge(closed_s: float) -> set[str]:
        port = flow("a1>a2 port", during(at, at + closed_s), role=FlowRole.TOGGLED, witness="a1>a2")
        changes = call(Op.CLOSE, at), call(Op.OPEN, at + 11)
        return broken(rounds(SERVER_DOWN, SERVER_DOWN), flow("a1>a2"), port, *changes)

    assert judge(closed_s=11) == set()
    assert judge(closed_s=0) == {"rights"}


@pytest.mark.parametrize("at", MOMENTS)
def test_a_host_that_keeps_a_revoked_peer_for_ten_minutes_is_detected_at_any_time(
    at: float,
) -> None:
    def judge(kept_s: float) -> set[str]:
        device = dumps(during(0, at + kept_s), until=1000)
        return broken(rounds(*[SERVER_DOWN] * 9), revoked_peer(at), device)

    assert judge(kept_s=24) == set()
    assert judge(kept_s=600) == {"rights"}


def test_a_dead_flow_is_detected_while_an_unrelated_nat_reboots() -> None:
    dead = flow("a1>a2", during(100, 130))
    assert broken(rounds(Effect(("a2",), data=True)), dead) == set()
    assert broken(rounds(Effect(("a5",), data=True)), dead) == {"data flows"}


def test_lasting_packet_loss_after_a_key_rotation_is_detected() -> None:
    played = rounds(Effect(("a1",), data=True), SERVER_DOWN)
    assert broken(played, flow("a1>a2", during(101, 103))) == set()
    every_fifth = flow("a1>a2", lambda at: at > 101 and int(at) % 5 == 0)
    assert broken(played, every_fifth) == {"data flows", "traffic"}


def test_a_failover_that_does_not_complete_while_a_server_is_down_is_found() -> None:
    failover = Effect(("a2",), data=True, down=("a2",), is_failover=True)
    played = rounds([SERVER_DOWN, failover])
    assert broken(played, flow("a1>d1", during(100, 128), gateways=GATEWAYS)) == set()
    assert broken(played, flow("a1>d1", during(100, 151), gateways=GATEWAYS)) == {"traffic"}


def test_one_packet_that_a_killed_worker_loses_is_found_while_a_server_is_down() -> None:
    played = rounds([SERVER_DOWN, Effect(("a2",), ("worker",))])
    assert broken(played, flow("d1>a1", gateways=GATEWAYS)) == set()
    assert broken(played, flow("d1>a1", during(102, 103), gateways=GATEWAYS)) == {"data flows"}


def test_traffic_of_a_revoked_device_is_detected_while_a_server_is_down() -> None:
    def judge(closed_at: float, reopened_at: float) -> set[str]:
        revocation = Effect(("d3",), data=True, down=("d3",), revokes_device=True)
        device = flow("d3>a1", during(closed_at, reopened_at), gateways=GATEWAYS, witness="d1>a1")
        return broken(rounds([SERVER_DOWN, revocation]), flow("d1>a1", gateways=GATEWAYS), device)

    assert judge(103, 152) == set()
    assert judge(151, 152) == {"rights"}
    assert judge(103, 140) == {"access rules"}


@pytest.mark.parametrize(
    ("server", "is_authoritative", "times", "found"),
    [
        ("ms1", False, (90, 160), {"staleness"}),
        ("ms3", False, (90, 160), set()),
        ("ms3", True, (90, 160), {"staleness"}),
        ("ms3", False, (190, 220), {"staleness"}),
    ],
    ids=["without a lease", "after its own crash", "with a lease again", "long after its crash"],
)
def test_a_server_that_returns_to_an_older_mapping_is_found(
    server: str, is_authoritative: bool, times: tuple[float, float], found: set[str]
) -> None:
    answers = (
        call(Op.LOOKUP, at, server=server, result=number, authoritative=is_authoritative)
        for at, number in zip(times, (9, 3), strict=True)
    )
    assert broken(rounds(SERVER_DOWN, ()), *answers) == found
