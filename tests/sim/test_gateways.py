"""Stock devices behind NATs, with real gateways, agents and responders."""

from collections.abc import Callable
from ipaddress import IPv6Address
from itertools import permutations
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import pytest

from support.builders.policies import policy_commands, rule
from support.builders.state_machine import ORIGIN
from support.sim.agents.network import ALWAYS, Fault
from support.sim.agents.site import CHANGE_S, HINT_S, OTHER_RULES, WEB, Site
from wgmap.identifiers import DEFAULT_TENANT
from wgmap.protocol.devices import DeviceQuery, PairQuery, decode_to_server
from wgmap_agent.gateway import client as server_client
from wgmap_agent.gateway.core import MIN_HINT_INTERVAL_S
from wgmap_cluster.state.commands import Revoke, SuspendTenant

if TYPE_CHECKING:
    from support.sim.agents.lab import Node

pytestmark = pytest.mark.pairwise


@pytest.mark.parametrize("delay", [0.0, 0.02])
def test_without_a_policy_every_first_packet_arrives(delay: float) -> None:
    site = Site(delay)
    nodes: list[Node] = [site.phone, site.printer, *site.hosts]
    for client, server in permutations(nodes, 2):
        assert site.reaches(client, server), (client.name, server.name)
    assert len(site.phone.initiations) == 1


@pytest.mark.parametrize("delay", [0.0, 0.02])
def test_under_a_policy_each_pair_has_exactly_its_rights(delay: float) -> None:
    site = Site(delay, WEB + OTHER_RULES)
    rights: dict[tuple[Node, Node], set[str]] = {
        (site.phone, site.server): {"tcp/25", "tcp/80"},
        (site.server, site.phone): {"tcp/22"},
        (site.phone, site.printer): {"tcp/631"},
    }
    nodes: list[Node] = [site.phone, site.printer, site.server]
    for client, server in permutations(nodes, 2):
        wanted = rights.get((client, server), set())
        assert site.reaches(client, server) == bool(wanted), (client.name, server.name)
        assert site.first.services(client.eid, server.eid) == wanted


# Failovers


@pytest.mark.parametrize("delay", [0.0, 0.02])
@pytest.mark.parametrize("policy", ["", OTHER_RULES], ids=["open", "policy"])
def test_after_each_failover_the_new_holder_reaches_an_idle_device(
    delay: float, policy: str
) -> None:
    site = Site(delay, policy)
    site.drop_initiations_of_phone()
    for holder in (site.second, site.first):
        site.move_address(holder)
        assert site.reaches(site.server, site.phone)
        assert site.reaches(site.server, site.printer) == (not policy)
        assert holder.gateway.count_connected() == 2


def test_after_a_failover_a_roamed_device_is_reached_at_its_new_endpoint() -> None:
    site = Site()
    site.drop_initiations_of_phone()
    site.phone.roam(9, "cgnat")
    assert site.reaches(site.phone, site.server)
    site.run(HINT_S)
    site.first.power_off()
    site.move_address(site.second)
    assert site.reaches(site.server, site.phone)


def test_the_new_holder_refuses_a_replayed_handshake_initiation() -> None:
    site = Site()
    for holder in (site.second, site.first):
        site.move_address(holder)
        assert not site.answers_replay()


def test_without_hints_to_the_standby_a_failover_loses_the_device_and_allows_a_replay() -> None:
    """This control experiment shows that the failover and replay tests can fail."""
    site = Site()
    site.second.reboot()
    site.network.faults.append(Fault("ctl.data.gateway", source=site.first.name, count=ALWAYS))
    site.run(2 * MIN_HINT_INTERVAL_S)
    site.move_address(site.second)
    assert not site.reaches(site.server, site.phone)
    assert site.answers_replay()


def test_device_traffic_resumes_after_a_split_brain_of_the_gateway() -> None:
    """The second member takes the sessions, and the first one keeps the address."""
    site = Site()
    site.drop_initiations_of_phone()
    site.second.set_group_address(has_address=True)
    site.run(5)
    assert site.second.gateway.count_connected() == 2
    site.move_address(site.first)
    assert site.time_outage(site.phone, site.server) < 5


# The operator's changes


def test_a_revoked_device_is_cut_off_for_good() -> None:
    site = Site()
    assert site.reaches(site.phone, site.server)
    site.change(Revoke(site.phone.name, ORIGIN))
    assert not site.reaches(site.phone, site.server)
    for holder in (site.first, site.second):
        site.move_address(holder)
        site.phone.up()
        assert not site.reaches(site.phone, site.server)
        assert site.reaches(site.printer, site.server)
        assert list(holder.devices.peers) == [site.printer.key]


def test_the_devices_of_a_suspended_tenant_are_cut_off() -> None:
    site = Site()
    assert site.reaches(site.phone, site.first)  # The way there needs no tunnel between hosts.
    site.change(SuspendTenant(DEFAULT_TENANT, True, ORIGIN))
    assert not site.first.devices.peers
    assert not site.second.devices.peers
    assert not site.reaches(site.phone, site.first)
    site.change(SuspendTenant(DEFAULT_TENANT, False, ORIGIN))
    # WireGuard starts a handshake 15 s after a packet that got no answer.
    assert site.time_outage(site.phone, site.server, 20) < 15


def test_a_change_of_rules_cuts_only_the_connections_that_it_forbids() -> None:
    site = Site(policy=WEB + OTHER_RULES)
    assert site.reaches(site.phone, site.server)
    assert not site.reaches(site.printer, site.server)
    site.change(*policy_commands(OTHER_RULES + rule("web", "printer", "server", "tcp/80")))
    assert site.first.services(site.phone.eid, site.server.eid) == {"tcp/25"}
    assert site.reaches(site.printer, site.server)
    site.change(*policy_commands(WEB + OTHER_RULES))
    assert site.first.services(site.phone.eid, site.server.eid) == {"tcp/25", "tcp/80"}
    assert not site.reaches(site.printer, site.server)


def test_a_change_of_tags_cuts_a_connection_between_devices() -> None:
    site = Site(policy=OTHER_RULES)
    kept = site.phone.app.ping_every(0.1, site.server.eid, 30)
    assert site.reaches(site.phone, site.printer)
    site.set_peer(site.printer, tags=("retired",))
    site.run(CHANGE_S)
    assert not site.reaches(site.phone, site.printer)
    site.set_peer(site.printer, tags=("printer",))
    site.run(CHANGE_S)
    assert site.reaches(site.phone, site.printer)
    assert site.phone.app.delivery(kept).is_exactly_once


@pytest.mark.slow
@pytest.mark.parametrize("ignored", [DeviceQuery, PairQuery, type(None)])
def test_a_devices_right_ends_unless_servers_with_a_quorum_confirm_it(
    ignored: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A tenant that has used up its share of a server gets answers only to its polls."""
    monkeypatch.setattr(server_client, "MAX_UNCONFIRMED_POLLS", 10)
    site = Site(policy=WEB)
    assert site.reaches(site.phone, site.server)
    for server in site.servers:

        def serve(member: IPv6Address, data: bytes, real: Any = server.on_gateway_message) -> None:
            if not isinstance(decode_to_server(data), ignored):
                real(member, data)

        monkeypatch.setattr(server, "on_gateway_message", serve)
    site.set_peer(site.phone, tags=("phone", "new"))
    site.run(CHANGE_S)
    site.lose_quorum()
    site.run(10)
    assert site.reaches(site.phone, site.server), "an outage takes no right away"
    site.regain_quorum()
    site.run(10)
    assert site.reaches(site.phone, site.server) == (ignored is type(None))


# Idle members

IDLE_TIMES_S = [10.0, 11.3, 13.6]  # They end at different phases of all timers.


def idle_site(idle_s: float) -> Site:
    site = Site()
    site.run(idle_s)
    return site


def time_until(site: Site, condition: Callable[[], object]) -> float:
    started_at = site.now
    site.wait_until(condition, 10.0)
    return site.now - started_at


@pytest.mark.slow
def test_an_idle_member_rarely_reads_its_own_interfaces() -> None:
    site = idle_site(30.0)
    member = site.first
    with (
        patch.object(member.control, "dump", wraps=member.control.dump) as control,
        patch.object(member.data, "dump", wraps=member.data.dump) as data,
    ):
        site.run(50)
    assert (control.call_count, data.call_count) == pytest.approx((10, 10), abs=1)


@pytest.mark.slow
@pytest.mark.parametrize("idle_s", IDLE_TIMES_S)
def test_an_idle_member_repairs_its_control_interface_after_one_heartbeat(idle_s: float) -> None:
    site = idle_site(idle_s)
    site.first.control.remove_all_peers()
    assert time_until(site, lambda: site.first.control.peers) < 1.2


@pytest.mark.slow
@pytest.mark.parametrize("idle_s", IDLE_TIMES_S)
def test_an_idle_holder_removes_a_revoked_device_with_its_next_poll(idle_s: float) -> None:
    site = idle_site(idle_s)
    assert site.phone.key in site.first.devices.peers
    site.apply(Revoke(site.phone.name, ORIGIN))
    assert time_until(site, lambda: site.phone.key not in site.first.devices.peers) < 0.65


@pytest.mark.slow
@pytest.mark.parametrize("idle_s", IDLE_TIMES_S)
def test_an_idle_standby_takes_over_without_waiting_for_a_timer(idle_s: float) -> None:
    site = idle_site(idle_s)
    site.drop_initiations_of_phone()
    site.first.power_off()
    site.second.set_group_address(has_address=True)
    assert site.time_outage(site.phone, site.server, 1.0) < 0.3
