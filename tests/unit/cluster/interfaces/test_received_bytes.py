"""Two readings of WireGuard's RX counters tell which hosts have sent packets."""

from hypothesis import given
from hypothesis import strategies as st

from wgmap.identifiers import NO_PEER, PeerNumber
from wgmap.wg.interface import PackedPeers
from wgmap_cluster.interfaces.received_bytes import ReceivedBytes


class Readings:
    """Peers whose keys are their numbers. From 100 on they are no hosts."""

    def __init__(self) -> None:
        self.looked_up: list[int] = []
        self._received = ReceivedBytes(self._number_of)

    def _number_of(self, key: bytes) -> PeerNumber:
        number = int.from_bytes(key)
        self.looked_up.append(number)
        return PeerNumber(number) if number < 100 else NO_PEER

    def senders(self, counters: dict[int, int], batch_size: int = 3) -> list[int]:
        rows = [(number.to_bytes(32), 0, rx, 0, b"", b"") for number, rx in counters.items()]
        starts = range(0, len(rows), batch_size)
        batches = (PackedPeers(*zip(*rows[at : at + batch_size], strict=True)) for at in starts)
        return list(self._received.update(batches, lambda *_: None))


def test_a_peer_counts_as_active_when_its_rx_counter_rises() -> None:
    readings = Readings()
    assert readings.senders({1: 148, 2: 0}) == [], "these bytes may be old"
    assert readings.senders({1: 148, 2: 0}) == []
    assert readings.senders({1: 180, 2: 0}) == [1]
    assert readings.senders({1: 0, 2: 0}) == [], "a reset is no sign of life"
    assert readings.senders({1: 92, 2: 0}) == [1]


counters = st.dictionaries(st.integers(92, 101), st.integers(0, 2))


@given(st.lists(st.tuples(counters, st.integers(1, 4), st.booleans()), max_size=5))
def test_any_order_of_the_peers_gives_the_same_senders(
    steps: list[tuple[dict[int, int], int, bool]],
) -> None:
    readings = Readings()
    previous: dict[int, int] = {}
    for drawn, batch_size, keeps_order in steps:
        current = previous | drawn if keeps_order else drawn
        changed = [key for key, rx in current.items() if rx not in (0, previous.get(key, rx))]
        assert readings.senders(current, batch_size) == sorted(key for key in changed if key < 100)
        previous = current


def test_only_new_peers_are_looked_up_although_others_have_moved() -> None:
    readings = Readings()
    readings.senders(dict.fromkeys(range(1, 10), 1))
    readings.looked_up.clear()
    assert len(readings.senders(dict.fromkeys((1, 3, 4, 5, 6, 7, 9, 2, 10), 2))) == 8
    assert readings.looked_up == [10]
