"""The bounds on time that a chaos run only reports, asserted with a server that has just died."""

import pytest

from support.builders.policies import policy_commands
from support.builders.state_machine import ORIGIN
from support.sim.agents.site import OTHER_RULES, WEB, Site
from wgmap_cluster.state.commands import Revoke

FAILOVER_S = 3.0  # from the move of a group's address until its devices' traffic flows again
CHANGE_S = 5.0  # from a change until it is in force at the hosts
pytestmark = [
    pytest.mark.parametrize("delay", [0.0, 0.02]),
    pytest.mark.parametrize("dead", range(3)),
    pytest.mark.pairwise,
]


@pytest.fixture
def site(delay: float, dead: int) -> Site:
    site = Site(delay, WEB + OTHER_RULES)
    assert site.reaches(site.phone, site.server)
    site.run(CHANGE_S)
    site.servers[dead].die()
    return site


def test_devices_fail_over_within_3_s(site: Site) -> None:
    site.first.power_off()
    site.second.set_group_address(has_address=True)
    assert site.time_outage(site.phone, site.server, FAILOVER_S + 0.5) < FAILOVER_S


def test_a_port_closes_within_5_s_at_host_and_gateway(site: Site) -> None:
    def open_filters() -> int:
        at_host = any("tcp/80" in grants for grants in site.server.agent.access.grants.values())
        at_gateway = site.first.services(site.phone.eid, site.server.eid) != {"tcp/25"}
        return at_host + at_gateway

    assert open_filters() == 2
    for command in policy_commands(OTHER_RULES):
        site.apply(command)
    site.wait_until(lambda: not open_filters(), CHANGE_S)


def test_a_revoked_device_and_a_revoked_host_are_dropped_within_5_s(site: Site) -> None:
    def known_keys() -> set[bytes]:
        peers: set[bytes] = {*site.first.devices.peers, *site.first.data.peers}
        return peers & {site.phone.key, site.server.data_key}

    assert len(known_keys()) == 2
    site.apply(Revoke(site.phone.name, ORIGIN))
    site.revoke(site.server.number)
    site.wait_until(lambda: not known_keys(), CHANGE_S)


def test_traffic_resumes_within_5_s_after_both_ends_change_their_addresses(site: Site) -> None:
    site.server.move("192.0.2.98")
    site.first.move("192.0.2.99")
    assert site.time_outage(site.phone, site.server, CHANGE_S + 0.5) < CHANGE_S
