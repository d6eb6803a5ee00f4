"""A host whose own network lies in the overlay has a problem until its owner has chosen."""

from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

import pytest

from support.builders.host_files import identity
from wgmap_agent.assignment import overlaps
from wgmap_agent.config import Files
from wgmap_agent.core.problems import Note

OVERLAY = ["10.66.0.0/16", "192.168.1.0/24", "172.16.0.0/12", "fd66::/64"]
OFFICE = "10.66.50.0/24"


def findings(*connected: str, **own: Any) -> tuple[list[Note], list[Note]]:
    """Return the problems and the notes of a host with these networks, and fd66::53 on its link."""
    config = Files(Path("agent.toml"), own, identity(overlay=OVERLAY)).combine()
    links = {ip_network(network): "eth0" for network in connected}
    lost = overlaps.lost(config, (), links, [ip_address("fd66::53")])
    return list(overlaps.problems(config, lost)), list(overlaps.notes(config, lost))


@pytest.mark.parametrize(
    ("connected", "lost"),
    [
        pytest.param(OFFICE, OFFICE, id="an office that another host routes"),
        pytest.param("192.168.1.0/24", "192.168.1.0/24", id="a home with the office's range"),
        pytest.param("192.168.0.0/16", "192.168.1.0/24", id="a wider network"),
        pytest.param("172.17.0.0/16", "172.17.0.0/16", id="Docker's bridge"),
        pytest.param("10.66.0.1/32", "10.66.0.1/32", id="the gateway of an unnumbered link"),
        pytest.param("fd66::50:0/120", "fd66::50:0/120", id="IPv6"),
    ],
)
def test_a_lan_shadowed_by_the_overlay_is_a_problem_that_names_both_fixes(
    connected: str, lost: str
) -> None:
    [problem], notes = findings(connected, "192.0.2.0/24", underlay={"table": 999})
    assert f"hides the machines in {lost} on eth0, and underlay.local_networks" in problem.what
    assert "name them in underlay.local_networks" in problem.fix
    assert "set it to []" in problem.fix
    assert notes == []


@pytest.mark.parametrize(
    ("choice", "note"),
    [([], f"hides the machines in {OFFICE}"), ([OFFICE], f"{OFFICE} hides the peers")],
)
def test_setting_local_networks_either_way_turns_the_overlap_problem_into_a_note(
    choice: list[str], note: str
) -> None:
    problems, [said] = findings(OFFICE, underlay={"local_networks": choice})
    assert problems == []
    assert note in said.what


def test_a_network_that_a_router_offers_is_not_reported_as_shadowed() -> None:
    assert findings(OFFICE, agent={"routes": [OFFICE]}) == ([], [])


def test_the_host_route_of_an_own_address_is_not_reported_as_a_shadowed_network() -> None:
    assert findings("fd66::53/128") == ([], [])


def test_many_shadowed_networks_are_reported_as_one_short_problem() -> None:
    """A neighbour's advertisements must not push the other problems out."""
    [problem], _ = findings(*(f"fd66::{n:x}:0/120" for n in range(overlaps.MAX_NAMED + 100)))
    assert problem.what.count("eth0") == overlaps.MAX_NAMED
    assert "and 100 more" in problem.what
