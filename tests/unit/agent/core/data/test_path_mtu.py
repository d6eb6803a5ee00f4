"""Path MTU discovery: how the largest packet that reaches a peer is measured."""

import ipaddress

import pytest

from wgmap.addresses import Endpoint
from wgmap.net.routes import MIN_MTU
from wgmap_agent.core.data.path_mtu import RETRY_S, TINY, VALID_S, MtuState, PathMtu

HERE, THERE = (Endpoint(ipaddress.ip_address(f"192.0.2.{n}"), 51820) for n in (1, 2))
MTU = 1420


def answer(path_mtu: PathMtu, largest: int) -> int:
    """Answer all probes up to the size ``largest``, and return the number of rounds."""
    rounds = 0
    while probes := path_mtu.take_probes():
        rounds += 1
        for size in probes:
            if size <= largest:
                path_mtu.on_answer(size)
    return rounds


def measuring(interface_mtu: int = MTU) -> PathMtu:
    path_mtu = PathMtu()
    path_mtu.measure(0.0, HERE, interface_mtu)
    return path_mtu


def searching() -> PathMtu:
    path_mtu = measuring()
    path_mtu.on_answer(TINY)
    return path_mtu


@pytest.mark.parametrize(
    ("interface_mtu", "largest", "limit", "rounds"),
    [
        (MTU, MTU, None, 1),
        (MTU, 1412, 1408, 2),
        (MTU, 1300, 1296, 2),
        (MTU, 600, MIN_MTU, 2),
        (8920, 1440, 1440, 2),
    ],
)
def test_the_largest_answered_probe_sets_the_path_mtu(
    interface_mtu: int, largest: int, limit: int | None, rounds: int
) -> None:
    path_mtu = measuring(interface_mtu)
    assert answer(path_mtu, largest) == rounds
    assert (path_mtu.state, path_mtu.limit) == (MtuState.MEASURED, limit)


def test_an_interface_with_the_smallest_mtu_is_not_probed() -> None:
    assert not measuring(MIN_MTU).has_probes


def test_one_lost_probe_does_not_lower_the_mtu() -> None:
    path_mtu = searching()
    answer(path_mtu, MTU)
    assert path_mtu.limit is None


def test_reordered_answers_give_the_same_result() -> None:
    path_mtu = searching()
    for size in (TINY, 1296, 1360, 1344):
        path_mtu.on_answer(size)
    assert path_mtu.limit == 1360


@pytest.mark.parametrize("size", [1, 1301, 1440, 1 << 31])
def test_an_answer_to_a_size_that_was_not_probed_is_ignored(size: int) -> None:
    path_mtu = searching()
    path_mtu.on_answer(size)
    assert (path_mtu.state, path_mtu.limit) == (MtuState.SEARCHING, None)


@pytest.mark.parametrize(("largest", "wait_s"), [(-1, RETRY_S), (1300, VALID_S)])
def test_a_measurement_is_repeated_sooner_if_it_got_no_answer(largest: int, wait_s: float) -> None:
    path_mtu = measuring()
    answer(path_mtu, largest)
    path_mtu.measure(wait_s - 0.1, HERE, MTU)
    assert path_mtu.take_probes() == ()
    path_mtu.measure(wait_s, HERE, MTU)
    assert path_mtu.take_probes() == (MTU, TINY)


@pytest.mark.parametrize(("endpoint", "interface_mtu"), [(THERE, MTU), (HERE, 1400)])
def test_another_path_or_interface_mtu_is_measured_at_once(
    endpoint: Endpoint, interface_mtu: int
) -> None:
    path_mtu = measuring()
    answer(path_mtu, MTU)
    path_mtu.measure(0.1, endpoint, interface_mtu)
    assert path_mtu.take_probes() == (interface_mtu, TINY)


def test_an_expired_path_mtu_applies_until_the_next_measurement_ends() -> None:
    path_mtu = measuring()
    answer(path_mtu, 1300)
    path_mtu.expire()
    path_mtu.on_answer(MTU)  # No measurement is running.
    path_mtu.measure(RETRY_S, HERE, MTU)
    assert (path_mtu.state, path_mtu.limit) == (MtuState.VERIFYING, 1296)
    answer(path_mtu, MTU)
    assert path_mtu.limit is None
