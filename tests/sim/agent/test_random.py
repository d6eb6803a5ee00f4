"""First contacts under random timing and loss. ``test_scenario.py`` mixes all other faults.

Hypothesis is derandomized, so the same command repeats the same runs.
"""

import os

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from support.lanes import drill
from support.sim.agents.lab import start_lab
from support.sim.agents.network import ALWAYS, Fault

# The tests take half a minute on an idle machine, and several minutes on a busy one.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

EXAMPLES = int(os.environ.get("WGMAP_SIM_EXAMPLES", "20"))
DELAYS = (0.0, 0.002, 0.02, 0.08)


@settings(max_examples=EXAMPLES, derandomize=True, database=None)
@given(
    delay=st.sampled_from(DELAYS),
    late=st.floats(0.0, 1.5),
    jitter=st.sampled_from((0.0, 0.005, 0.03)),
    interval=st.sampled_from((0.0, 0.001, 0.03, 0.1)),
    count=st.sampled_from((1, 3, 20)),
    duplicate=st.booleans(),
    reverse=st.booleans(),
    seed=st.integers(0, 1 << 16),
)
# An initiation and a completed handshake at the same moment:
@example(
    delay=0.0, late=1.375, jitter=0.0, interval=0.0, count=1, duplicate=True, reverse=True, seed=469
)
def test_no_packet_is_lost_however_late_the_map_reply_is(
    *,
    delay: float,
    late: float,
    jitter: float,
    interval: float,
    count: int,
    duplicate: bool,
    reverse: bool,
    seed: int,
) -> None:
    """The destination was notified in time.

    With ``duplicate`` the first initiation arrives twice at once and may create two sessions. Then
    only the packets that were queued before the handshake are guaranteed to arrive.
    """
    lab = start_lab(delay, Fault("ctl.data.reply", delay_s=late, count=ALWAYS), seed=seed)
    lab.network.jitter_s = jitter
    alice, bob = reversed(lab.hosts) if reverse else lab.hosts
    if duplicate:
        lab.network.faults.append(Fault("data.init", source=alice.name, duplicate=True))
    alice.app.ping_every(0.0 if duplicate else interval, bob.eid, count)
    lab.run(20)
    assert not alice.app.unanswered, lab.trace()
    lab.assert_quiet()


@pytest.mark.parametrize("delay", [0.0, 0.02, *drill(0.002, 0.08)])
def test_five_percent_loss_never_causes_wireguards_5_s_handshake_stall(delay: float) -> None:
    """The application retries every 100 ms, because its packets are lost like any others."""
    times = []
    for seed in range(40):
        lab = start_lab(delay, seed=seed)
        lab.network.loss = 0.05
        alice, bob = lab.hosts
        pings = alice.app.ping_every(0.1, bob.eid, 100)
        if seed % 3 == 0:
            lab.after(0.01, bob.app.ping_every, 0.1, alice.eid, 100)
        times.append(lab.time_answer(alice, pings))
        assert times[-1] < 2, lab.trace()
    assert sorted(times)[-3] <= 1 + 8 * delay  # Two losses in one contact may take longer.
