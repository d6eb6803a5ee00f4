"""What is served first, and what is shed, when more comes in than can be served."""

from collections import Counter
from itertools import islice

from support.builders.tables import request
from wgmap.lisp.codec import encode
from wgmap.lisp.messages import MapNotifyAck, MapRegister
from wgmap_cluster.responder.backlog import (
    LATE_S,
    MAX_WAITING_EACH,
    SHARE,
    Backlog,
    is_later,
    is_lookup,
)

A1, A2 = ("fd77:676d:6170::1", 4342), ("fd77:676d:6170::2", 4342)
LOOKUP = request("10.66.2.1/32")
REFRESH = request("10.66.2.1/32", refresh=True)
REGISTER = encode(MapRegister(5, ()))


def backlog(most: int = 8) -> tuple[Backlog, Counter[str]]:
    counters: Counter[str] = Counter()
    return Backlog(counters, most), counters


def test_what_comes_first() -> None:
    for data in (LOOKUP, encode(MapNotifyAck(1, ())), b"", b"\x10", b"\xff"):
        assert not is_later(data)
    assert is_later(REFRESH)
    assert is_later(REGISTER)
    assert [is_lookup(data) for data in (LOOKUP, REFRESH, REGISTER, b"")] == [True, *3 * [False]]


def test_lookups_come_before_registers_and_refreshes() -> None:
    waiting, _ = backlog()
    for data in (REFRESH, REGISTER, LOOKUP, LOOKUP):
        waiting.add(data, A1, 0.0)
    assert [each.data for each in waiting.take()] == [LOOKUP, LOOKUP, REFRESH, REGISTER]
    assert waiting.waiting == 0


def test_what_does_not_fit_is_shed_by_its_class_alone_and_counted() -> None:
    waiting, counters = backlog(most=2)
    for data in (*3 * [LOOKUP], *4 * [REGISTER], *5 * [REFRESH]):
        waiting.add(data, A1, 0.0)
    assert counters == {"shed.lookup": 1, "shed.later": 7}
    assert waiting.waiting == 4


def test_the_sources_of_a_class_take_turns() -> None:
    waiting, _ = backlog(most=1000)
    for _ in range(100):
        waiting.add(LOOKUP, A1, 0.0)
    for _ in range(2):
        waiting.add(LOOKUP, A2, 0.0)
    served = [each.source for each in islice(waiting.take(), 6)]
    assert served == [A1, A2, A1, A2, A1, A1]
    waiting.add(LOOKUP, A2, 0.0)
    assert [each.source for each in islice(waiting.take(), 2)] == [A1, A2]
    assert waiting.waiting == 95


def test_one_source_fills_no_class() -> None:
    waiting, counters = backlog(most=2 * MAX_WAITING_EACH)
    for _ in range(5 * MAX_WAITING_EACH):
        waiting.add(LOOKUP, A1, 0.0)
    assert counters == {"shed.lookup": 4 * MAX_WAITING_EACH}
    waiting.add(LOOKUP, A2, 0.0)
    assert waiting.waiting == MAX_WAITING_EACH + 1
    assert [each.source for each in islice(waiting.take(), 2)] == [A1, A2]


def test_a_flood_of_lookups_leaves_a_share_to_the_others() -> None:
    waiting, _ = backlog(most=1000)
    for _ in range(100):
        waiting.add(REGISTER, A1, 0.0)
    served: Counter[bytes] = Counter()
    for _ in range(20 * SHARE):
        waiting.add(LOOKUP, A2, 0.0)
        served.update(each.data for each in islice(waiting.take(), 1))
    assert served == {LOOKUP: 20 * (SHARE - 1), REGISTER: 20}


def test_the_acknowledgements_of_many_subscribers_delay_no_lookup_and_no_registration() -> None:
    waiting, counters = backlog(most=1000)
    ack = encode(MapNotifyAck(1, ()))
    for number in range(1000):
        waiting.add(ack, (f"fd77::{number}", 4342), 0.0)
    waiting.add(REGISTER, A1, 0.0)
    waiting.add(LOOKUP, A2, 0.0)
    served = [each.data for each in waiting.take()]
    assert served[:3] == [LOOKUP, ack, REGISTER]
    assert served.count(ack) == 1000
    assert not counters


def test_what_waited_for_too_long_is_not_served_but_counted() -> None:
    waiting, counters = backlog()
    waiting.add(LOOKUP, A1, at=5.0)
    waiting.add(LOOKUP, A1, at=5.5)
    late = [waiting.is_late(each, 5.2 + LATE_S) for each in waiting.take()]
    assert late == [True, False]
    assert counters == {"shed.late": 1}


def test_a_refresh_whose_barrier_came_has_its_place_and_an_end_of_its_own() -> None:
    waiting, counters = backlog(most=0)
    waiting.add(REFRESH, A1, at=5.0, until=50.0)
    assert not waiting.is_late(next(waiting.take()), 6.0 + LATE_S)
    assert not counters
