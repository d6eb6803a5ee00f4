"""The table of a tunnel, and what device dumps make of it."""

import ipaddress
import random
from dataclasses import replace

import pytest

from support.core_control import EPOCH, IDENTITY
from support.core_net import key_of
from wgmap.addresses import Endpoint
from wgmap.wg.device import PeerState
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.tunnel import COLUMNS, TABLE, Do, Event, Phase, Tunnel
from wgmap_agent.core.types import Common, Mapping

LOW, KEY, HIGH = (key_of(number).public for number in (1, 2, 3))
HERE, THERE = (Endpoint(ipaddress.ip_address(f"192.0.2.{n}"), 51820) for n in (1, 2))
MAPPING = Mapping(KEY, (HERE,), {ipaddress.ip_network("10.66.2.1/32"): 1}, 3600.0, 0.0)


def tunnel(phase: Phase = Phase.IDLE, now: float = 0.0, own: PublicKey = LOW) -> Tunnel:
    common = Common(replace(IDENTITY, data_key=own), Settings(), random.Random(1), EPOCH)
    made = Tunnel(common, MAPPING, KEY, now)
    if phase in {Phase.PENDING, Phase.UP}:
        made.on(Event.PACKET, now)
    if phase is Phase.UP:
        made.on(Event.SESSION, now)
    made.take_todo()
    assert made.phase is phase
    return made


def dump(rx: int = 0, tx: int = 0, handshake: float | None = None) -> PeerState:
    return PeerState(KEY, HERE, (), 0, handshake, rx, tx)


@pytest.mark.parametrize("phase", COLUMNS)
@pytest.mark.parametrize("event", Event)
def test_each_event_does_what_the_table_says(event: Event, phase: Phase) -> None:
    one = tunnel(phase)
    what = TABLE[event][COLUMNS[phase]]
    one.on(event, 10.0)
    assert one.phase is next((do for do in what if isinstance(do, Phase)), phase)
    assert one.take_todo() == set(what)
    assert one.take_todo() == set()


@pytest.mark.parametrize(("own", "starts"), [(LOW, True), (HIGH, False)])
def test_the_lower_key_starts_and_the_other_one_after_its_deadline(
    own: PublicKey, starts: bool
) -> None:
    one = tunnel(own=own)
    one.on(Event.CONTACT, 0.0)
    one.on_device_dump(dump(), 0.001, 0.002)
    assert not one.peer().keepalive_s, "the peer's device may not know us yet"
    one.on_device_dump(dump(), 0.011, 0.012)
    assert bool(one.peer().keepalive_s) is starts
    first = one.deadline
    assert first == pytest.approx(0.412 if starts else 0.8)
    one.on_device_dump(dump(), first + 0.01, first + 0.02)
    assert one.peer().keepalive_s
    assert one.peer().reset == 1


def test_a_handshake_in_progress_is_not_reset() -> None:
    one = tunnel(Phase.PENDING)
    one.on_device_dump(dump(), 0.01, 0.01)
    one.on_device_dump(dump(rx=92), 0.42, 0.42)
    assert one.peer().reset == 0
    assert one.deadline == pytest.approx(0.82)


def test_a_handshake_that_was_not_started_has_not_failed() -> None:
    """A device with thousands of peers is read seldom: the first dump may follow the deadline."""
    one = tunnel(Phase.PENDING)
    one.on_device_dump(dump(), 1.0, 1.1)
    assert one.peer().keepalive_s
    assert (one.peer().reset, one.take_todo()) == (0, set())


@pytest.mark.parametrize(("sends_s", "ends_s"), [(0, 0.5), (3, 3.5), (99, Settings().lost_s)])
def test_an_old_key_stays_while_it_is_used_but_not_for_ever(sends_s: int, ends_s: float) -> None:
    one, now = tunnel(Phase.UP), 0.0
    one.advertised(replace(MAPPING, key=HIGH), now)
    while one.phase is Phase.UP:
        now += 0.25
        one.on_device_dump(dump(rx=int(1000 * min(now, sends_s))), now, now)
    assert now == ends_s


def test_a_dump_from_before_says_nothing() -> None:
    one = tunnel(Phase.PENDING, now=5.0)
    one.on_device_dump(dump(handshake=EPOCH), 4.9, 5.1)
    assert one.phase is Phase.PENDING


def test_a_late_contact_is_about_the_session_that_there_is() -> None:
    one = tunnel(Phase.UP)
    one.on(Event.CONTACT, 0.9)
    assert one.peer().reset == 0
    one.on(Event.CONTACT, 1.1)
    assert one.phase is Phase.PENDING
    assert one.peer().reset == 1  # or we would send into a session that the peer has lost


def test_data_without_an_answer_is_doubted_then_lost_and_keepalives_are_no_data() -> None:
    one, events = tunnel(Phase.UP), list[tuple[float, str]]()
    for second in range(1, 60):
        one.on_device_dump(dump(tx=32 * second), second, second)  # an idle peer
    assert one.take_todo() == set()
    for second in range(60, 76):
        one.on_device_dump(dump(tx=2000 + 100 * second), second, second)
        if todo := one.take_todo():
            events.append((second, str(one.phase)))
            assert todo == (
                {Do.DOUBT, Do.PROBE} if one.phase is Phase.UP else {Phase.PENDING, Do.ASK}
            )
    assert events == [(63, "up"), (75, "pending")]


@pytest.mark.parametrize("step_s", [28800.0, -28800.0])
def test_the_age_of_a_handshake_does_not_follow_the_wall_clock(step_s: float) -> None:
    """It is set soon after the boot of many machines, and the agent runs by then."""
    one = tunnel(Phase.UP)
    one.on_device_dump(dump(handshake=EPOCH + step_s + 100.0), 100.0, 100.0)
    assert one.status(160.0).last_handshake_s == 60.0


def test_a_flow_in_one_direction_is_use() -> None:
    one = tunnel(Phase.UP)
    for second in range(1, 170):  # WireGuard answers with a keepalive every 10 s
        one.on_device_dump(dump(rx=32 * (second // 10), tx=1000 * second), second, second)
    one.on(Event.EXPIRED, 170.0)
    assert one.deadline == 169.0 + Settings().idle_timeout_s


def test_another_key_is_used_for_the_next_session_only() -> None:
    one = tunnel(Phase.UP)
    one.on_device_dump(dump(rx=10, handshake=EPOCH), 10.0, 10.0)
    one.advertised(replace(MAPPING, key=HIGH), 20.0)
    assert one.key == KEY
    one.on(Event.TIMEOUT, one.deadline)
    assert one.phase is Phase.PENDING
    assert one.key == KEY, "what was sent with it is still on its way"
    one.on(Event.TIMEOUT, one.deadline)
    assert one.key == HIGH


def test_a_peer_that_never_answers_is_given_up() -> None:
    one, now = tunnel(Phase.PENDING), 0.0
    while one.phase is Phase.PENDING:
        now = max(now, one.deadline)
        one.on_device_dump(dump(), now, now)
    assert 90 < now < 100
    assert one.reset < 25


def test_a_peer_may_be_given_up_as_late_as_is_configured() -> None:
    one, now = tunnel(Phase.PENDING), 0.0
    one.common.settings = replace(one.common.settings, handshake_timeout_s=86_400.0)
    while one.phase is Phase.PENDING:
        now = max(now, one.deadline)
        one.on_device_dump(dump(), now, now)
    assert 86_400 < now < 86_411


def test_a_peer_that_moves_is_followed() -> None:
    one = tunnel(Phase.UP)
    one.on_device_dump(replace(dump(), endpoint=THERE), 5.0, 5.0)
    assert one.peer().endpoint == THERE
    one.advertised(replace(MAPPING, endpoints=(THERE, HERE)), 6.0)
    assert one.take_todo() == {Do.WAKE}
    one.on_device_dump(dump(), 5.9, 6.1)  # it was asked before
    assert one.peer().endpoint == THERE


@pytest.mark.parametrize(
    ("made", "key_since", "phase"),
    [(900.0, 0.0, Phase.UP), (900.0, 950.0, Phase.IDLE), (800.0, 0.0, Phase.IDLE)],
)
def test_a_session_of_a_former_run_continues_unless_it_is_over(
    made: float, key_since: float, phase: Phase
) -> None:
    """WireGuard forgets it after three minutes, and when our key is replaced: it keeps the time."""
    one = tunnel()
    one.common.key_since = EPOCH + key_since
    one.adopt(dump(rx=10, handshake=EPOCH + made), 1000.0)
    assert one.phase is phase
