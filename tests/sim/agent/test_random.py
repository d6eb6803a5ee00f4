"""Random faults: the lab's invariants hold throughout, and afterwards all hosts reach each other.

Hypothesis is derandomized, so the same command repeats the same runs. A failure prints its shrunk
plan. For more runs use ``make test-long SUITE=simulation``.
"""

import itertools
import os
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from support.sim.agents.host import Host
from support.sim.agents.lab import Lab, start_lab
from support.sim.agents.network import ALWAYS, Fault
from support.sim.agents.server import ServerHost

# The tests take half a minute on an idle machine, and several minutes on a busy one.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

EXAMPLES = int(os.environ.get("WGMAP_SIM_EXAMPLES", "20"))
Action = Callable[[], None]
AGENTS = 3
DELAYS = (0.0, 0.002, 0.02, 0.08)
ACTIONS = (
    "ping",
    "burst",
    "move",
    "reboot",
    "restart",
    "new key",
    "toggle server",
    "lose",
    "withdraw",
    "return",
    "forget",
    "rotate",
    "flush",
    "lose early",
)
LOST_KINDS = (
    "data.init",
    "data.response",
    "data.data",
    "ctl.data.push",
    "ctl.data.reply",
    "ctl.init",
)


@dataclass(frozen=True)
class Step:
    """An action that follows the previous one after a pause. Hosts are given by their index."""

    action: str
    pause_s: float
    host: int
    peer: int


steps = st.builds(
    Step,
    action=st.sampled_from(ACTIONS),
    pause_s=st.sampled_from((0.0, 0.001, 0.02, 0.05, 0.1, 0.3, 1.0, 4.0)),
    host=st.integers(0, AGENTS - 1),
    peer=st.integers(0, AGENTS - 1),
)

# Plans that have found bugs. Only the destination had a session:
ONE_SIDED = [Step("burst", 1.0, 2, 0), Step("move", 4.0, 2, 0), Step("lose", 0.02, 0, 0)]
# A negative reply was still believed after the mapping had come back:
WITHDRAWN_AND_BACK = [
    Step("withdraw", 0.0, 0, 1),
    Step("ping", 0.3, 0, 1),
    Step("return", 0.3, 0, 1),
    Step("ping", 1.0, 0, 1),
    Step("forget", 0.3, 0, 1),
    Step("ping", 0.0, 0, 1),
]
# A starting agent took over a peer whose mapping was being withdrawn:
WITHDRAWN_AT_START = [
    Step("ping", 0.0, 0, 1),
    Step("restart", 0.0, 0, 0),
    Step("withdraw", 0.0, 0, 1),
]


def perform(lab: Lab, step: Step, number: int) -> None:
    """Carry out a step. Its ``number`` makes its keys and addresses unique."""
    host = lab.hosts[step.host]
    peer = lab.hosts[step.peer]
    faults = lab.network.faults
    lost_kind = LOST_KINDS[number % len(LOST_KINDS)]
    actions: dict[str, Action] = {
        "ping": lambda: ping(host, peer, 1),
        "burst": lambda: ping(host, peer, 130),
        "move": lambda: host.move(f"192.0.2.{100 + number}"),
        "reboot": host.reboot,
        "new key": lambda: host.reboot(new_key=100 + number),
        "restart": host.start,
        "toggle server": lambda: toggle(lab.servers[step.host]),
        "withdraw": lambda: withdraw(lab, peer),
        "return": lambda: register_again(lab, peer),
        "forget": lambda: forget_each_other(host, peer),
        "lose": lambda: faults.append(Fault(lost_kind, count=1 + step.peer)),
        "rotate": lambda: host.rotate(200 + number),
        "flush": host.flush_kernel,
        "lose early": lambda: faults.append(Fault("early", source=host.name, count=5 * number)),
    }
    actions[step.action]()


def ping(host: Host, peer: Host, count: int) -> None:
    if host is not peer:
        for _ in range(count):
            host.app.ping(peer.eid)


def toggle(server: ServerHost) -> None:
    if server.is_dead:
        server.revive()
    else:
        server.die()


def withdraw(lab: Lab, host: Host) -> None:
    if lab.records_of(host):
        lab.expire(host)


def register_again(lab: Lab, host: Host) -> None:
    """Restart the agent of a host whose mapping was withdrawn."""
    if not lab.records_of(host):
        host.start()


def forget_each_other(host: Host, peer: Host) -> None:
    if host is not peer:
        host.call(host.agent.forget, peer.eid)
        peer.call(peer.agent.forget, host.eid)


def heal(lab: Lab) -> None:
    """End all faults, and have withdrawn hosts register again."""
    lab.network.loss = 0.0
    lab.network.faults.clear()
    lab.revive_servers()
    for host in lab.hosts:
        if not lab.records_of(host):
            host.reboot()
    lab.run(60)


@settings(max_examples=EXAMPLES, derandomize=True, database=None)
@given(
    plan=st.lists(steps, min_size=1, max_size=12),
    delay=st.sampled_from(DELAYS),
    loss=st.sampled_from((0.0, 0.05, 0.3)),
    seed=st.integers(0, 1 << 16),
)
@example(plan=ONE_SIDED, delay=0.0, loss=0.3, seed=13452)
@example(plan=WITHDRAWN_AND_BACK, delay=0.02, loss=0.0, seed=0)
@example(plan=WITHDRAWN_AT_START, delay=0.0, loss=0.0, seed=0)
def test_the_invariants_hold_and_everything_heals(
    plan: list[Step], delay: float, loss: float, seed: int
) -> None:
    lab = start_lab(delay, seed=seed, agents=AGENTS)
    lab.network.loss = loss
    for number, step in enumerate(plan):
        lab.run(step.pause_s)
        perform(lab, step, number)
    lab.run(5)
    heal(lab)
    for host, peer in itertools.permutations(lab.hosts, 2):
        assert lab.time_answer(host, host.app.ping_every(0.2, peer.eid, 50)) <= 10, lab.trace()
        lab.run(10)
    lab.run(30)
    lab.assert_quiet()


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


@pytest.mark.parametrize("delay", DELAYS)
def test_five_percent_loss_never_causes_the_stall(delay: float) -> None:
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
