"""The bitmap of peer numbers behaves as a set, and the state's one follows its table."""

from itertools import accumulate

from hypothesis import given
from hypothesis import strategies as st

from support.builders.state_machine import ORIGIN, Driver, enrol
from wgmap.identifiers import PeerNumber
from wgmap_cluster.state.commands import Revoke, SetPresence
from wgmap_cluster.state.peer_set import PAGE_PEERS, PeerSet
from wgmap_cluster.state.rows import Presence

near_edges = st.builds(
    lambda page, offset: PeerNumber(abs(page * PAGE_PEERS + offset)),
    st.sampled_from([0, 1, 2, 1 << 50]),
    st.integers(-9, 9),
)
number_sets = st.sets(near_edges | st.integers(1, 3 * PAGE_PEERS).map(PeerNumber), max_size=30)


@given(number_sets, number_sets)
def test_the_operators_agree_with_those_of_a_set(left: set[int], right: set[int]) -> None:
    assert PeerSet(left) | PeerSet(right) == PeerSet(left | right)
    assert PeerSet(left) & PeerSet(right) == PeerSet(left & right)
    assert PeerSet(left) - PeerSet(right) == PeerSet(left - right)
    assert list(PeerSet(left)) == sorted(left)
    assert {number for number in right if PeerNumber(number) in PeerSet(left)} == left & right


@given(number_sets, st.lists(st.tuples(near_edges, st.booleans())))
def test_single_peers_are_added_and_removed(
    numbers: set[int], changes: list[tuple[PeerNumber, bool]]
) -> None:
    peers = PeerSet(numbers)
    for number, is_member in changes:
        peers.put(number, is_member=is_member)
        numbers = numbers | {number} if is_member else numbers - {number}
    assert peers == PeerSet(numbers)


@given(number_sets)
def test_the_gaps_are_the_differences_of_the_sorted_numbers(numbers: set[int]) -> None:
    gaps = PeerSet(numbers).gaps()
    assert list(accumulate(gaps)) == sorted(numbers)
    assert PeerSet.of_gaps(gaps) == PeerSet(numbers)


def test_the_states_online_peers_follow_presence_and_revocations() -> None:
    driver = Driver()
    for number in (1, 2, 3):
        driver.done(enrol(f"a{number}", number, f"10.66.{number}.0/24"))
        driver.done(SetPresence((Presence(PeerNumber(number), True, 0),)))
    driver.done(SetPresence((Presence(PeerNumber(1), False, 0),)))
    driver.done(Revoke("a2", ORIGIN))
    assert list(driver.machine.state.online) == [3]
