"""Tunnel setup under every fault: the agents repair it before WireGuard's own 5 s retry would.

With WGMAP_LONG=1 each fault runs repeatedly, at every delay and with late notifications.
"""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import product
from typing import Any

import pytest

from support.lab import Lab
from support.lanes import drill, slow
from wgmap_chaos.faults import processes
from wgmap_chaos.faults.first_packet import SETUP_FAULTS, Pair, SetupFault, servers_delayed
from wgmap_chaos.faults.packet_loss import losing
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.lab.lab import forget
from wgmap_chaos.lab.waiting import Deadline
from wgmap_chaos.workloads.first_packet import FirstReply, probe

pytestmark = [pytest.mark.netns, pytest.mark.one_server]

LONG = bool(os.environ.get("WGMAP_LONG"))
DELAYS_MS = (0, 2, 20, 80) if LONG else (20, *slow(0))
REPEATS = 2 if LONG else 1
RANDOM_LOSS_REPEATS = 10 if LONG else 1
QUICK_FAULTS = ("the first push is lost", "the first initiation is lost", "simultaneous setup")
SLOW_FAULTS = [name for name in SETUP_FAULTS if name not in QUICK_FAULTS]
CASES: list[Any] = (
    list(product(SETUP_FAULTS, (0, 10, 50, 100), DELAYS_MS))
    if LONG
    else [
        *product(QUICK_FAULTS, [0], [20]),
        *slow(*product(QUICK_FAULTS, [0], [0]), *product(SLOW_FAULTS, [0], [20])),
        *slow(("none", 10, 0), ("none", 50, 20)),
        *drill(*product(SLOW_FAULTS, [0], [0]), ("none", 10, 20), ("none", 50, 0)),
    ]
)
WIREGUARD_RETRY_MS = 5000.0  # REKEY_TIMEOUT: a setup that waited for it cannot be faster
MAX_SETUPS = 3  # a setup that the fault did not hit proves nothing, and does not count
EFFECT_TIMEOUT_S = 2.0


def separate(lab: Lab, agents: tuple[AgentEntry, AgentEntry], transit_ms: float) -> None:
    """Make two agents forget each other for good: a pending lookup would notify the peer again."""

    def is_idle() -> bool:
        counters = (lab.agent_status(agent)["counters"] for agent in agents)
        return all(values["now.lookups_pending"] == 0 for values in counters)

    Deadline(20.0).wait(is_idle, lambda: "no lookup is pending")
    forget(*agents, transit_s=0.05 + transit_ms / 1e3)


def set_up_tunnel(lab: Lab, fault: SetupFault, transit_ms: float) -> list[FirstReply] | None:
    """Return the first reply of each sender, or None if the fault missed this setup."""
    initiator, target = lab.file.agents[:2]
    separate(lab, (initiator, target), transit_ms)
    directions = [(initiator, target)]
    if fault.simultaneous:
        directions.append((target, initiator))
    was_hit = False
    with (
        losing(*fault.losses(Pair(lab.file, initiator, target))) as losses,
        servers_delayed(lab, initiator.name, fault.answers_late_ms),
    ):
        with ThreadPoolExecutor(len(directions)) as pool:
            results = list(pool.map(lambda agents: probe(*agents), directions))
        replies = [reply for reply in results if reply is not None]
        assert len(replies) == len(directions), f"no reply at all: {results}"
        with suppress(LabError):
            has_dropped = losses.any if fault.any_loss else losses.complete
            was_hit = Deadline(EFFECT_TIMEOUT_S).wait(has_dropped, lambda: "the losses")
    knew_target = any(reply.after_ms < fault.answers_late_ms for reply in replies)
    return replies if was_hit and not knew_target else None


@pytest.mark.parametrize(("name", "notify_late_ms", "delay_ms"), CASES)
def test_no_fault_makes_tunnel_setup_wait_for_wireguards_handshake_retry(
    lab: Lab, name: str, notify_late_ms: float, delay_ms: float
) -> None:
    fault = SETUP_FAULTS[name]
    transit_ms = 4 * delay_ms + notify_late_ms
    with (
        lab.underlay(delay_ms=delay_ms, loss_percent=fault.loss_percent),
        servers_delayed(lab, lab.agent_names[1], notify_late_ms),
    ):
        for _ in range(RANDOM_LOSS_REPEATS if fault.loss_percent else REPEATS):
            setups = (set_up_tunnel(lab, fault, transit_ms) for _ in range(MAX_SETUPS))
            replies = next(filter(None, setups), None)
            assert replies, "the fault never took effect"
            for reply in replies:
                assert reply.after_ms < WIREGUARD_RETRY_MS
                assert fault.loss_percent or reply.lost == 0, "a held packet was lost"


@pytest.mark.parametrize("delay_ms", DELAYS_MS)
@pytest.mark.parametrize("new_key", [False, *slow(True)])
async def test_a_tunnel_is_set_up_to_a_destination_that_was_just_restarted(
    lab: Lab, delay_ms: float, new_key: bool
) -> None:
    """With ``new_key``, the initiator still has a tunnel to the destination's old data key."""
    initiator, target = lab.file.agents[:2]
    with lab.underlay(delay_ms=delay_ms):
        separate(lab, (initiator, target), 4 * delay_ms)
        if new_key:
            assert probe(initiator, target) is not None
        await processes.kill([pid for pid in target.pids.values() if pid])
        if new_key:
            (target.state_dir / "data.key").unlink()
        lab.start_agents(target.name)
        await lab.wait_until_registered(target.name)
        reply = probe(initiator, target)
    assert reply is not None
    assert reply.after_ms < WIREGUARD_RETRY_MS
