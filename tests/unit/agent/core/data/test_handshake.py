"""How two agents reset their tunnel, and what one does when the other is silent."""

import pytest

from support.core_control import EPOCH
from wgmap_agent.core.data.agreement import MAX_NUMBER, Step, Sync
from wgmap_agent.core.data.handshake import ALONE_RETRY_S, DRAIN_S, Handshake, HandshakeState
from wgmap_agent.core.settings import Settings

TIMEOUT_S = 0.1


def started(now: float = 0.0, epoch: float = EPOCH) -> Handshake:
    handshake = Handshake(Settings(), epoch)
    handshake.start(now, TIMEOUT_S)
    return handshake


def asking(now: float = 0.0, epoch: float = EPOCH) -> Handshake:
    handshake = started(now, epoch)
    handshake.request_reset(now, TIMEOUT_S)
    return handshake


def exchange(now: float, low: Handshake, high: Handshake, lost: int | None = None) -> list[Sync]:
    """Deliver messages, except number ``lost``, until none is due; return all that were sent."""
    sent: list[Sync] = []
    while low.is_sync_due or high.is_sync_due:
        sender, receiver = (low, high) if low.is_sync_due else (high, low)
        sync = sender.take_sync()
        if len(sent) != lost:
            receiver.on_sync(now, sync, TIMEOUT_S, is_initiator=receiver is low)
        sent.append(sync)
        assert len(sent) < 20, "the agents answer each other forever"
    return sent


def run_until_alone(handshake: Handshake) -> list[float]:
    """Let deadlines pass without an answer, and return the times at which messages were sent."""
    sent_at, now = [], 0.0
    while handshake.state is HandshakeState.NEGOTIATING:
        assert handshake.is_sync_due
        assert handshake.take_sync().step is Step.OFF
        assert handshake.resets == 0
        sent_at.append(now)
        now = handshake.deadline
        assert handshake.on_deadline(now, TIMEOUT_S)
    return sent_at


@pytest.mark.parametrize("low_asks", [True, False])
def test_a_reset_takes_five_messages_and_then_the_lower_key_initiates(low_asks: bool) -> None:
    low, high = (asking(), started()) if low_asks else (started(), asking())
    steps = [sync.step for sync in exchange(0.0, low, high)]
    assert steps == [Step.OFF, Step.OFF, Step.GONE, Step.OPEN, Step.OPEN]
    assert (low.state, high.state) == (HandshakeState.INITIATING, HandshakeState.PASSIVE)
    assert (low.resets, high.resets) == (1, 1)


def test_simultaneous_reset_requests_cause_a_single_reset() -> None:
    low, high = asking(), asking()
    crossing = high.take_sync()
    high.on_sync(0.0, low.take_sync(), TIMEOUT_S, is_initiator=False)
    low.on_sync(0.0, crossing, TIMEOUT_S, is_initiator=True)
    exchange(0.0, low, high)
    assert (low.state, high.state) == (HandshakeState.INITIATING, HandshakeState.PASSIVE)
    assert (low.resets, high.resets) == (1, 1)


def test_an_agent_answers_no_reset_request_while_its_interface_drains() -> None:
    low, high = asking(), started()
    high.drain(0.0)
    assert len(exchange(0.01, low, high)) == 1
    high.repeat_sync()
    assert not high.is_sync_due
    assert (low.resets, high.resets, high.deadline) == (0, 0, DRAIN_S)
    assert not high.on_deadline(DRAIN_S, TIMEOUT_S), "draining is no failed attempt"
    exchange(DRAIN_S, low, high)
    assert (low.resets, high.resets) == (1, 1)


@pytest.mark.parametrize("lost", range(4))
def test_a_reset_completes_by_retransmission_when_a_sync_message_is_lost(lost: int) -> None:
    low, high = asking(), started()
    exchange(0.0, low, high, lost)
    assert not low.is_open
    for handshake in (low, high):
        if handshake.state is HandshakeState.NEGOTIATING:
            handshake.on_deadline(TIMEOUT_S, TIMEOUT_S)
    exchange(TIMEOUT_S, low, high)
    assert (low.state, high.state) == (HandshakeState.INITIATING, HandshakeState.PASSIVE)
    assert (low.resets, high.resets) == (1, 1)


def test_replayed_messages_cause_no_second_reset() -> None:
    low, high = asking(), started()
    sent = exchange(0.0, low, high)
    low.complete(1.0)
    high.complete(1.0)
    for sync in sent[::2]:
        high.on_sync(2.0, sync, TIMEOUT_S, is_initiator=False)
    for sync in sent[1::2]:
        low.on_sync(2.0, sync, TIMEOUT_S, is_initiator=True)
    exchange(2.0, low, high)
    assert low.state is high.state is HandshakeState.READY
    assert (low.resets, high.resets) == (1, 1)


def test_an_unanswered_reset_request_backs_off_and_resets_unilaterally_after_5_s() -> None:
    handshake = asking()
    assert run_until_alone(handshake) == pytest.approx([0.0, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2])
    assert handshake.state is HandshakeState.ALONE
    assert (handshake.changed_at, handshake.resets) == (5.0, 1)


@pytest.mark.parametrize(("last_sync_at", "alone_at"), [(3, 8), (60, 15)])
def test_syncs_without_consent_delay_the_reset_only_up_to_a_limit(
    last_sync_at: int, alone_at: int
) -> None:
    """An attacker with a peer's former key must not keep that key on the interface."""
    handshake = asking()
    for second in range(1, alone_at + 1):
        assert handshake.resets == 0
        if second <= last_sync_at:
            handshake.on_peer_heard(second, TIMEOUT_S)
            handshake.on_sync(second, Sync(second, 0, Step.OFF), TIMEOUT_S, is_initiator=True)
        if handshake.deadline <= second:
            handshake.on_deadline(second, TIMEOUT_S)
    assert (handshake.state, handshake.resets) == (HandshakeState.ALONE, 1)


def test_after_a_unilateral_reset_handshakes_are_accepted_until_the_peer_is_heard() -> None:
    handshake = asking()
    run_until_alone(handshake)
    for _ in range(10):
        now = handshake.deadline
        handshake.on_deadline(now, TIMEOUT_S)
        assert handshake.deadline == now + ALONE_RETRY_S
        assert (handshake.is_open, handshake.is_initiating) == (True, True)
        assert (handshake.is_sync_due, handshake.resets) == (False, 1)
    heard_at = handshake.deadline - 1
    handshake.on_peer_heard(heard_at, TIMEOUT_S)
    assert handshake.deadline == heard_at + TIMEOUT_S
    handshake.on_deadline(handshake.deadline, TIMEOUT_S)
    assert (handshake.is_open, handshake.is_sync_due) == (False, True)


def test_a_stale_session_is_reset_only_when_a_new_one_is_needed() -> None:
    handshake = Handshake(Settings(), EPOCH)
    handshake.invalidate(0.0)
    assert (handshake.is_open, handshake.is_sync_due) == (False, False)
    handshake.start(10.0, TIMEOUT_S)
    assert handshake.take_sync().step is Step.OFF
    assert handshake.state is HandshakeState.NEGOTIATING


def test_an_agent_that_restarts_with_its_clock_set_back_can_still_reset() -> None:
    former, high = asking(), started()
    exchange(0.0, former, high)
    high.complete(1.0)
    low = asking(10.0, EPOCH - 3600.0)
    assert low.agreement.ours < former.agreement.ours
    exchange(10.0, low, high)
    assert low.agreement.ours > former.agreement.ours
    assert (low.state, high.state) == (HandshakeState.INITIATING, HandshakeState.PASSIVE)
    assert (low.resets, high.resets) == (1, 2)


@pytest.mark.parametrize("step", Step)
def test_a_sync_message_survives_encoding_and_decoding(step: Step) -> None:
    sync = Sync(MAX_NUMBER - 1, 4, step)
    assert Sync.decode(sync.encode()) == sync


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="empty"),
        pytest.param(bytes(16), id="too short"),
        pytest.param(bytes(18), id="too long"),
        pytest.param(bytes(16) + b"\x03", id="unknown step"),
        pytest.param(Sync(MAX_NUMBER, 0, Step.OFF).encode(), id="number too large"),
        pytest.param(Sync(0, MAX_NUMBER, Step.OFF).encode(), id="echo too large"),
    ],
)
def test_an_invalid_sync_message_is_rejected(data: bytes) -> None:
    assert Sync.decode(data) is None


def test_a_guessed_echo_number_during_the_drain_is_no_consent_to_a_reset() -> None:
    """Otherwise an attacker with a former key could skip the reset that removes that key."""
    handshake = started()
    handshake.drain(0.0)
    guess = Sync(0, handshake.agreement.ours, Step.OPEN)
    handshake.on_sync(0.01, guess, TIMEOUT_S, is_initiator=True)
    assert not handshake.is_open


def test_two_agents_whose_clocks_were_set_back_still_agree_on_a_reset() -> None:
    low, high = asking(), asking()
    for handshake in (low, high):
        handshake.agreement.theirs = MAX_NUMBER // 2
    exchange(0.0, low, high)
    assert low.is_open
    assert high.is_open
