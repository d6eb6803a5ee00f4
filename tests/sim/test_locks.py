"""Devices with an end date or an owner, with real gateways and responders.

The responders' time of day is the simulator's clock. tests/e2e/test_deadlines.py has the kernel.
"""

from unittest.mock import patch

import pytest

from support.builders.state_machine import ORIGIN
from support.sim.agents.device import GATEWAY_ENDPOINT, Device
from support.sim.agents.site import HINT_S, WEB, Site
from wgmap.protocol.devices import DeviceQuery
from wgmap_agent.gateway.client import ServerClient
from wgmap_cluster.state.commands import SetUnlock
from wgmap_cluster.state.rows import Unlock

DELAYS = pytest.mark.parametrize("delay", [0.0, 0.02])


def owned(delay: float = 0.02, policy: str = "") -> Site:
    site = Site(delay, policy)
    assert site.reaches(site.phone, site.server)
    site.set_peer(site.phone, owner="ada")
    site.run(HINT_S)
    return site


def unlock(site: Site, seconds: int | None) -> int:
    """Unlock the phone where its gateway sees it, or with None lock it; return the deadline."""
    number = site.driver.machine.state.peer(site.phone.name, 0).number
    holder = site.first if site.first.has_group_address else site.second
    address = holder.gateway.peers[site.phone.key].endpoint.address.packed
    until = int(site.world.now) + (seconds or 0)
    site.apply(SetUnlock(number, Unlock(until, address) if seconds else None, 0, ORIGIN))
    site.run(0.5)
    return until


def copy_of_phone(site: Site) -> Device:
    return Device(site.network, 9, site.phone.eid, "symmetric", copy_of=site.phone.name)


@DELAYS
@pytest.mark.parametrize("policy", ["", WEB], ids=["open", "policy"])
def test_a_device_works_from_its_unlock_until_its_deadline_or_a_lock(delay, policy) -> None:
    site = owned(delay, policy)
    assert not site.reaches(site.phone, site.server)
    assert not site.reaches(site.server, site.phone)
    assert site.reaches(site.printer, site.server) == (not policy)
    until = unlock(site, 30)
    assert site.reaches(site.phone, site.server)
    site.run(until - 1 - site.world.now)
    assert site.reaches(site.phone, site.server)
    site.run(0.5)
    assert not site.reaches(site.phone, site.server)
    assert site.phone.key in site.first.devices.peers  # It still resolves names.
    unlock(site, 30)
    assert site.reaches(site.phone, site.server)
    unlock(site, None)
    assert not site.reaches(site.phone, site.server)


@DELAYS
def test_an_end_date_cuts_a_device_off_wherever_it_roams_until_it_gets_another(delay) -> None:
    site = Site(delay)
    site.set_peer(site.phone, until=int(site.world.now) + 20)
    site.run(1)
    site.phone.roam(9, "cgnat")
    assert site.time_outage(site.phone, site.server) < 0.2
    site.run(21)
    assert not site.reaches(site.phone, site.server)
    assert not any(site.phone.key in each.devices.peers for each in (site.first, site.second))
    assert not site.first.locks
    site.set_peer(site.phone, until=0)
    site.run(5)
    site.phone.up()
    assert site.reaches(site.phone, site.server)


@DELAYS
def test_the_standby_has_the_same_deadline_also_without_a_quorum(delay) -> None:
    site = owned(delay)
    until = unlock(site, 30)
    site.run(HINT_S)
    site.move_address(site.second)
    assert site.reaches(site.server, site.phone)
    for server in site.servers:
        server.cut_off()
    site.first.power_off()
    site.run(until - 1 - site.world.now)
    assert site.reaches(site.phone, site.second)
    site.run(0.5)
    assert not site.reaches(site.phone, site.second)
    assert site.reaches(site.printer, site.second)


def test_a_restarted_agent_keeps_a_deadline_and_a_reboot_locks_until_a_server_answers() -> None:
    site = owned()
    unlock(site, 60)
    deadlines = dict(site.first.locks)
    for server in site.servers:
        server.cut_off()
    site.first.stop()
    site.first.start()
    site.run(2)
    assert site.first.locks == site.first.gateway.locks() == deadlines
    assert site.reaches(site.phone, site.first)
    thief = copy_of_phone(site)
    thief.up()
    assert not site.reaches(thief, site.first)
    site.first.reboot()
    site.phone.up()
    site.run(2)
    assert not site.reaches(site.phone, site.first)


@DELAYS
def test_a_phone_that_changes_networks_needs_another_unlock(delay) -> None:
    site = owned(delay)
    unlock(site, 600)
    site.phone.up()
    assert site.reaches(site.phone, site.server)
    site.phone.roam(9, "cgnat")
    site.phone.app.ping(site.server.eid)
    site.run(HINT_S)
    assert not site.reaches(site.phone, site.server)
    site.move_address(site.second)
    assert not site.reaches(site.phone, site.server)
    unlock(site, 600)
    assert site.reaches(site.phone, site.server)


@DELAYS
def test_a_copy_of_the_file_gets_no_packet_through_from_another_address(delay) -> None:
    site = owned(delay)
    unlock(site, 600)
    thief = copy_of_phone(site)
    for _ in range(3):
        thief.up()
        assert not site.reaches(thief, site.server)
        site.phone.up()
        site.run(HINT_S)
        assert not site.reaches(thief, site.server)  # with its earlier session
        assert site.reaches(site.phone, site.server)


@DELAYS
def test_a_session_that_a_thief_has_made_before_an_unlock_ends_with_it(delay) -> None:
    site = owned(delay)
    thief = copy_of_phone(site)
    thief.up()
    site.run(1)
    site.phone.up()
    site.run(HINT_S)
    unlock(site, 600)
    assert not site.reaches(thief, site.server)
    assert site.reaches(site.phone, site.server)


def test_a_session_that_a_thief_has_made_beside_a_dead_agent_ends_with_its_return() -> None:
    site = owned()
    unlock(site, 600)
    site.first.stop()
    thief = copy_of_phone(site)
    for device in thief, site.phone:
        device.up()
        site.run(1)
    site.first.start()
    site.run(2)
    assert site.reaches(site.phone, site.first)
    assert not site.reaches(thief, site.first)


def replay(site: Site, initiation: bytes) -> None:
    site.server.send_udp("device.init", 9, GATEWAY_ENDPOINT, initiation, len(initiation))


def test_an_old_initiation_from_elsewhere_closes_a_device_whose_sessions_were_replaced() -> None:
    """A copy of the file with a slow clock sends such a one, and WireGuard answers it."""
    site = owned()
    old = site.phone.initiations[-1]
    site.phone.up()
    site.run(HINT_S)
    unlock(site, 600)
    assert not site.first.gateway.is_locked(site.world.now, site.phone.key)
    replay(site, old)
    site.run(0.05)
    assert site.first.gateway.is_locked(site.world.now, site.phone.key)


@DELAYS
@pytest.mark.parametrize("age", [-1, -2], ids=["newest", "older"])
def test_replays_interrupt_an_unlocked_device_only_once(delay, age) -> None:
    site = owned(delay)
    site.phone.up()
    site.run(HINT_S)
    unlock(site, 600)
    recorded = site.phone.initiations[age]
    pings = site.phone.app.ping_every(0.1, site.server.eid, 300)
    for _ in range(62):
        replay(site, recorded)
        site.run(0.5)
    assert all(ping in site.phone.app.answered for ping in pings[100:])


def test_a_gateway_that_sends_no_clock_gets_no_device_with_a_deadline() -> None:
    send = ServerClient.send

    def send_as_before(client, server, message) -> None:
        send(client, server, DeviceQuery(message.key) if type(message) is DeviceQuery else message)

    with patch.object(ServerClient, "send", send_as_before):
        site = Site()
        site.set_peer(site.phone, until=int(site.world.now) + 600)
        site.run(1)
        site.phone.up()
        assert not site.reaches(site.phone, site.server)
        assert site.reaches(site.printer, site.server)
        assert (
            list(site.first.devices.peers) == list(site.second.devices.peers) == [site.printer.key]
        )
