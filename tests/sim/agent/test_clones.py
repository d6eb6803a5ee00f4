"""A machine is cloned with its keys: two hosts register one identity, and both report that."""

import pytest

from support.sim.agents.host import Host
from support.sim.agents.lab import Lab, start_lab
from wgmap_agent.core.control.registration import CLONE, CLONE_MEMORY_S, MAX_RETRY_S
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Saved

RENEWED_S = 330.0  # After this time an agent has renewed its registration.


def start_clone(lab: Lab, saved: Saved | None = None, address: str = "192.0.2.99") -> Host:
    """Start a copy of the first host at another address."""
    original = lab.hosts[0]
    clone = lab.add_host(original.number, address)
    clone.saved = saved or original.saved
    clone.start()
    return clone


def reports_clone(host: Host) -> bool:
    return CLONE in [problem.what for problem in host.status().problems]


@pytest.mark.slow
@pytest.mark.parametrize("early", [True, False])
def test_original_and_clone_both_report_the_clone_until_one_of_them_is_gone(early: bool) -> None:
    """A probe reveals the clone at once. Without early packets, the next registration does."""
    lab = start_lab(0.02, agents=1, settings=Settings(early_packets=early))
    [original] = lab.hosts
    clone = start_clone(lab)
    lab.wait_until(lambda: reports_clone(original), 1.0 if early else RENEWED_S)
    lab.wait_until(lambda: reports_clone(clone), 1.0 if early else 700.0)
    clone.power_off()
    lab.run(RENEWED_S + CLONE_MEMORY_S)
    assert not reports_clone(original)
    assert original.status().registered


@pytest.mark.slow
def test_busy_clones_take_the_mapping_from_each_other_once_in_30_s() -> None:
    """Each host takes over the other's control tunnels, so lookups fail and both register."""
    lab = start_lab(0.02)
    lab.checks_invariants = False  # A clone can consent to the reset of its twin's session.
    original, peer = lab.hosts
    twins = original, start_clone(lab)
    for host in twins:
        host.app.ping_every(1.0, peer.eid, 700)
    lab.wait_until(lambda: all(map(reports_clone, twins)), 60.0)
    before = lab.registration(original).nonce
    lab.run(600.0)
    assert lab.registration(original).nonce - before <= 600 / MAX_RETRY_S


def test_a_clone_without_saved_state_is_noticed_as_fast() -> None:
    """An image may have been made before its agent ever ran."""
    lab = start_lab(0.02, agents=1)
    [original] = lab.hosts
    start_clone(lab, Saved())
    lab.wait_until(lambda: reports_clone(original), 1.0)


@pytest.mark.slow
@pytest.mark.parametrize("together_s", [5.0, 100.0, 350.0])
def test_the_original_is_reachable_soon_after_the_clone_is_gone(together_s: float) -> None:
    lab = start_lab(0.02, agents=1)
    [original] = lab.hosts
    clone = start_clone(lab)
    lab.run(together_s)
    clone.power_off()
    lab.run(3 * MAX_RETRY_S)
    assert lab.registration(original).nonce == original.saved.nonce, lab.trace()


def test_a_clone_at_the_address_of_a_former_peer_is_noticed() -> None:
    """The image was installed on the machine of a host that the original knows."""
    lab = start_lab(0.02)
    original, peer = lab.hosts
    lab.time_ping(original, peer)
    peer.stop()
    start_clone(lab, address=str(peer.address))
    lab.wait_until(lambda: reports_clone(original), 1.0)


@pytest.mark.parametrize("restarts", [True, False])
def test_a_host_that_moves_is_not_its_own_clone(restarts: bool) -> None:
    """The host still has an address that it no longer registers, and receives its own probe."""
    lab = start_lab(0.02, agents=1)
    [host] = lab.hosts
    former_address = host.address
    if restarts:
        host.stop()
    host.move("192.0.2.99")
    lab.network.attach(former_address, host)
    if restarts:
        host.start()
    lab.run(RENEWED_S)
    assert lab.is_registered()
    assert not reports_clone(host)
