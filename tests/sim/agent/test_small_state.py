"""An agent's state stays small: idle peers are removed, and a scan fills no table."""

import pytest

from support.sim.agents.host import OVERLAY, Host
from support.sim.agents.lab import Lab, start_lab
from wgmap_agent.core.control.lookups import RESERVE
from wgmap_agent.core.settings import Settings

SMALL_LIMITS = Settings(max_lookups=32, max_queued_packets=200)


def scan(lab: Lab, host: Host, interval_s: float, addresses: int) -> None:
    """Have a host ping addresses that no peer has."""
    for number in range(addresses):
        lab.after(number * interval_s, host.app.ping, OVERLAY[1000 + number])


@pytest.mark.slow
def test_an_idle_peer_is_removed_while_another_is_in_use_and_comes_back() -> None:
    lab = start_lab(0.02, agents=3)
    alice, idle, busy = lab.hosts
    lab.time_ping(alice, idle)
    alice.app.ping_every(5.0, busy.eid, 240)
    lab.run(180 + 900 + 60)  # the end of the session, the idle timeout, and a margin
    assert set(alice.data.peers) == {busy.data_key}
    assert lab.time_ping(alice, idle) < 1.0, lab.trace()


@pytest.mark.slow
def test_a_scan_of_the_overlay_stays_within_the_limits() -> None:
    """The lab's invariants check the limits after every packet."""
    lab = start_lab(0.02, settings=SMALL_LIMITS)
    alice, bob = lab.hosts
    scan(lab, alice, 0.01, 600)
    lab.run(15)
    assert alice.counter("lookup_sent") >= 500, "the servers keep up"
    assert alice.app.errors > 0
    assert lab.time_ping(alice, bob) < 1.0, lab.trace()


def test_without_servers_a_scan_is_refused_beyond_the_limits() -> None:
    lab = start_lab(0.02, agents=1, settings=SMALL_LIMITS)
    [host] = lab.hosts
    lab.kill_servers()
    scan(lab, host, 0.005, 500)
    lab.run(3)
    limit = SMALL_LIMITS.max_lookups
    assert (1 - RESERVE) * limit <= host.counter("now.lookups_pending") <= limit
    assert host.counter("lookup_limit_reached") >= 500 - 2 * limit
    assert host.counter("icmp_unreachable_rate_limited") > 0
    lab.run(30)
    assert host.counter("now.queued_packets") == 0
