"""A note about dropped packets gives the remedy that fits their situation."""

from ipaddress import ip_address
from pathlib import Path

import pytest

from support.builders.host_files import identity
from wgmap_agent.config import Files
from wgmap_agent.core.problems import Note
from wgmap_agent.host.firewall import diagnosis, drops

PEER = "10.66.1.1"
IN_SITE = "10.66.40.12"  # the host's address in a LAN that a router routes for the VPN
ELSEWHERE = "192.0.2.12"  # its address on another link


def notes(reason: drops.Reason, interface: str, source: str, destination: str) -> list[Note]:
    own = {"underlay": {"local_networks": ["10.66.40.0/24"]}}
    config = Files(Path("agent.toml"), own, identity(overlay=["10.66.0.0/16"])).combine()
    sample = drops.Sample(reason, interface, ip_address(source), ip_address(destination))
    return list(diagnosis.notes([sample], config, [ip_address(IN_SITE), ip_address(ELSEWHERE)]))


def test_a_peer_that_uses_the_lan_address_is_told_both_ways_to_reach_the_host() -> None:
    [note] = notes(drops.WRONG_SOURCE, "eth0", PEER, IN_SITE)
    assert f"from {PEER} to {IN_SITE}" in note.what
    assert "overlay address" in note.fix
    assert "masquerade" in note.fix


@pytest.mark.parametrize(
    ("source", "destination"),
    [
        pytest.param(PEER, ELSEWHERE, id="to another link"),
        pytest.param(PEER, "10.66.40.13", id="to a bridged guest"),
        pytest.param("203.0.113.7", IN_SITE, id="from outside the overlay"),
        pytest.param("10.66.40.9", IN_SITE, id="from the LAN itself"),
    ],
)
def test_other_misplaced_sources_keep_the_general_remedy(source: str, destination: str) -> None:
    [note] = notes(drops.WRONG_SOURCE, "eth0", source, destination)
    assert note.fix == drops.WRONG_SOURCE.fix


def test_only_a_peers_packet_for_another_network_suggests_a_route() -> None:
    [of_peer] = notes(drops.NOT_SERVED, "wgm-data", PEER, "192.168.1.1")
    [of_device] = notes(drops.NOT_SERVED, "wgm-gateway", "10.66.255.2", "192.168.1.1")
    assert "agent.routes" in of_peer.fix
    assert "agent.routes" not in of_device.fix
    assert "AllowedIPs" in of_device.fix
