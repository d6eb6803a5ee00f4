"""Random faults, seeded: the invariants of ``Lab`` hold after every step, and all heals.

Hypothesis makes the plans and is derandomized, so the same command repeats the same runs; a
failure prints its plan, shrunk. More of them: ``WGMAP_SIM_EXAMPLES=2000 pytest <this file>``.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from support.agent_sim.host import Host
from support.agent_sim.lab import Lab, ServerHost
from support.agent_sim.world import Fault
from wgmap_agent.core.types import Kind

# much work: half a minute alone, minutes in addition to others
pytestmark = pytest.mark.timeout(1200)

EXAMPLES = int(os.environ.get("WGMAP_SIM_EXAMPLES", "20"))
AGENTS = 3
IN_THE_KERNEL = frozenset((Kind.LINK, Kind.ADDRESS, Kind.RULE, Kind.ROUTE))
KINDS = (
    *("ping", "burst", "move", "reboot", "restart", "new key", "server", "lose"),
    *("withdraw", "return", "forget", "rotate", "flush", "early"),
)
FAULTY = ("data.init", "data.response", "data.data", "ctl.data.push", "ctl.data.reply", "ctl.init")
Deed: TypeAlias = Callable[[], None]


@dataclass(frozen=True)
class Step:
    """Something that happens ``after`` seconds after the one before."""

    kind: str
    after: float
    host: int
    other: int


steps = st.builds(
    Step,
    kind=st.sampled_from(KINDS),
    after=st.sampled_from((0.0, 0.001, 0.02, 0.05, 0.1, 0.3, 1.0, 4.0)),
    host=st.integers(0, AGENTS - 1),
    other=st.integers(0, AGENTS - 1),
)


# What earlier runs have found: a session that only the destination has, a negative answer that is
# believed after the mapping came back, and a mapping that is withdrawn while an agent starts that
# would have adopted it.
ONE_SIDED = [Step("burst", 1.0, 2, 0), Step("move", 4.0, 2, 0), Step("lose", 0.02, 0, 0)]
WITHDRAWN_AND_BACK = [
    Step("withdraw", 0.0, 0, 1),
    Step("ping", 0.3, 0, 1),
    Step("return", 0.3, 0, 1),
    Step("ping", 1.0, 0, 1),
    Step("forget", 0.3, 0, 1),
    Step("ping", 0.0, 0, 1),
]
WITHDRAWN_AT_START = [
    Step("ping", 0.0, 0, 1),
    Step("restart", 0.0, 0, 0),
    Step("withdraw", 0.0, 0, 1),
]


def do(lab: Lab, step: Step, number: int) -> None:
    """Carry a step out; ``number`` makes its names and addresses unique."""
    host, other = lab.hosts[step.host], lab.hosts[step.other]
    fault = Fault(FAULTY[number % len(FAULTY)], count=1 + step.other)
    deeds: dict[str, Deed] = {
        "ping": lambda: ping(host, other, 1),
        "burst": lambda: ping(host, other, 130),
        "move": lambda: host.move(f"192.0.2.{100 + number}"),
        "reboot": host.reboot,
        "new key": lambda: host.reboot(new_key=100 + number),
        "restart": host.restart,
        "server": lambda: toggle(lab.servers[step.host]),
        "withdraw": lambda: withdraw(lab, other),
        "return": lambda: come_back(lab, other),
        "forget": lambda: forget(host, other),
        "lose": lambda: lab.world.faults.append(fault),
        "rotate": lambda: host.rotate(200 + number),
        "flush": lambda: flush(host),
        "early": lambda: lab.world.faults.append(Fault("early", host.name, count=5 * number)),
    }
    deeds[step.kind]()


def ping(host: Host, other: Host, count: int) -> None:
    for _ in range(count if host is not other else 0):
        host.ping(other.eid)


def toggle(server: ServerHost) -> None:
    if server.server.dead:
        server.revive()
    else:
        server.die()


def flush(host: Host) -> None:
    """Remove routes, addresses and links, as another program does."""
    host.kernel.clear()
    host.event("on_kernel_state", {}, IN_THE_KERNEL)


def withdraw(lab: Lab, other: Host) -> None:
    if other.prefixes[0] in lab.log.mappings:
        lab.servers[0].server.withdraw(other.prefixes[0])


def come_back(lab: Lab, other: Host) -> None:
    """Let one that was withdrawn register again, as after its daemon was restarted."""
    if other.prefixes[0] not in lab.log.mappings:
        other.restart()


def forget(host: Host, other: Host) -> None:
    """Make two hosts forget each other, as an operator does on both of them."""
    for one, its in ((host, other), (other, host)):
        if one is not its:
            one.event("forget", its.eid)


def heal(lab: Lab) -> None:
    """End every fault; whoever was withdrawn registers again."""
    lab.world.loss = 0.0
    lab.world.faults.clear()
    for server in lab.servers:
        server.revive()
    for host in lab.hosts:
        if host.prefixes[0] not in lab.log.mappings:
            host.reboot()
    lab.world.run(60)


@pytest.mark.slow
@settings(
    max_examples=EXAMPLES,
    derandomize=True,
    deadline=None,
    database=None,
    suppress_health_check=[HealthCheck.too_slow],
)
@given(
    plan=st.lists(steps, min_size=1, max_size=12),
    delay=st.sampled_from((0.0, 0.002, 0.02, 0.08)),
    loss=st.sampled_from((0.0, 0.05, 0.3)),
    seed=st.integers(0, 1 << 16),
)
@example(plan=ONE_SIDED, delay=0.0, loss=0.3, seed=13452)
@example(plan=WITHDRAWN_AND_BACK, delay=0.02, loss=0.0, seed=0)
@example(plan=WITHDRAWN_AT_START, delay=0.0, loss=0.0, seed=0)
def test_whatever_happens_the_invariants_hold_and_all_heals(
    plan: list[Step], delay: float, loss: float, seed: int
) -> None:
    lab = Lab(seed=seed, delay=delay, agents=AGENTS)
    lab.start()
    lab.world.loss = loss
    for number, step in enumerate(plan):
        lab.world.run(step.after)
        do(lab, step, number)
    lab.world.run(5)
    heal(lab)
    for host in lab.hosts:
        for other in lab.hosts:
            if host is not other:
                reaches(lab, host.number - 1, other.number - 1)
    lab.world.run(30)
    lab.check_quiet()


def reaches(lab: Lab, number: int, to: int) -> None:
    """Check that an application reaches another host now."""
    host, other = lab.hosts[number], lab.hosts[to]
    host.app.sent.clear()
    host.app.answered.clear()
    host.ping_every(0.2, other.eid, 50)
    assert lab.world.run(10, lambda: bool(host.app.answered)), lab.story()
    lab.world.run(10)


@pytest.mark.slow
@settings(max_examples=EXAMPLES, derandomize=True, deadline=None, database=None)
@example(
    delay=0.0, late=1.375, jitter=0.0, every=0.0, count=1, twice=True, reverse=True, seed=469
)  # initiation and handshake at one moment
@given(
    delay=st.sampled_from((0.0, 0.002, 0.02, 0.08)),
    late=st.floats(0.0, 1.5),
    jitter=st.sampled_from((0.0, 0.005, 0.03)),
    every=st.sampled_from((0.0, 0.001, 0.03, 0.1)),
    count=st.sampled_from((1, 3, 20)),
    twice=st.booleans(),
    reverse=st.booleans(),
    seed=st.integers(0, 1 << 16),
)
def test_whenever_the_answer_comes_no_packet_is_lost(  # what can happen
    *,
    delay: float,
    late: float,
    jitter: float,
    every: float,
    count: int,
    twice: bool,
    reverse: bool,
    seed: int,
) -> None:
    """The other side was notified in time. ``twice``: the first initiation comes twice at once.

    Then it may be answered with two sessions, and only what was held is promised.
    """
    lab = Lab(seed=seed, delay=delay)
    lab.start()
    lab.world.jitter = jitter
    lab.world.faults.append(Fault("ctl.data.reply", drop=False, late=late, count=1000))
    first, second = reversed(lab.hosts) if reverse else lab.hosts
    if twice:
        lab.world.faults.append(Fault("data.init", source=first.name, drop=False, twice=True))
    first.ping_every(0.0 if twice else every, second.eid, count)
    lab.world.run(20)
    assert first.app.answered.keys() == first.app.sent.keys(), lab.story()
    lab.check_quiet()


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.0, 0.002, 0.02, 0.08])
def test_five_percent_loss_never_shows_the_stall(delay: float) -> None:
    """The application tries again every 100 ms; its packets are lost like any others."""
    took = []
    for seed in range(40):
        lab = Lab(seed=seed, delay=delay)
        lab.start()
        lab.world.loss = 0.05
        first, second = lab.hosts
        first.ping_every(0.1, second.eid, 100)
        if seed % 3 == 0:
            lab.world.after(0.01, partial(second.ping_every, 0.1, first.eid, 100))
        took.append(lab.first_answer(first))
        assert took[-1] < 2, lab.story()
    assert sorted(took)[-3] <= 1 + 8 * delay  # two losses in one contact are another matter
