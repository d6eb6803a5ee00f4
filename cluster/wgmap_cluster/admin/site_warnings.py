"""Finds the members and hosts that cannot reach a device's site, from their own reports (ADR 26).

Only a host knows its links. A group member refuses a site that overlaps one of its links, and any
host refuses an overlay that does. The servers accept the site all the same, so the operator must be
told.

No warning quotes a report: it is printed beside a router's file, where a hostile host's text could
pass for a part of that file.
"""

import asyncio
from collections.abc import Iterator

from wgmap.clock import now
from wgmap.identifiers import PackedPrefix
from wgmap_cluster.admin.fleet import Fleet, FleetEntry, narrow
from wgmap_cluster.peer_config.agent_config import is_outdated
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.state.state import State

MAX_NAMED_HOSTS = 5
REPORT_WAIT_S = 5.0
POLL_S = 0.1
OVERLAY_WORD = "overlay"  # is in an agent's refusal of an overlay


def sites_of(state: State, device: Peer) -> list[PackedPrefix]:
    """Return the networks of a device that lie outside the pools of its group."""
    group = state.group_of(device)
    return [route for route in device.spec.routes if group and route in group.spec.sites]


async def wait_for_members(machine: Machine, device: Peer) -> None:
    """Wait up to REPORT_WAIT_S for a gateway's member hosts to confirm a device's sites."""
    deadline = now() + REPORT_WAIT_S
    while now() < deadline:
        state = machine.state
        if not any(is_outdated(member, state) for member in _members(state, device)):
            return
        await asyncio.sleep(POLL_S)


def of_members(state: State, device: Peer) -> Iterator[str]:
    """Yield a warning for each gateway member that may not forward packets to a device's sites."""
    networks = " ".join(map(text, sites_of(state, device)))
    for member in _members(state, device):
        if is_outdated(member, state):
            advice = f"look again with wgmap device show {device.name}"
            yield f"the member {member.name} has not yet confirmed {networks}; {advice}"
        elif member.report and member.report.refusal:
            effect = f"{networks} may be unreachable while {member.name} holds the group"
            advice = f"see wgmap peer show {member.name}"
            yield f"{effect}, because that member refuses settings; {advice}"


async def of_hosts(machine: Machine, fleet: Fleet, device: Peer) -> list[str]:
    """Return warnings about the other hosts of a device's tenant that refuse its overlay."""
    if not sites_of(machine.state, device):
        return []

    def refuses(entry: FleetEntry) -> bool:
        host = machine.state.peers.get(entry.peer.number)
        if host is None or host.tenant != device.tenant or host.spec.group == device.spec.group:
            return False
        reason = host.report.refusal if host.report and not host.revoked else ""
        # An outdated refusal may be about another tenant, from which the host was moved.
        return OVERLAY_WORD in reason and not is_outdated(host, machine.state)

    hosts = await fleet.select(["host"], device.tenant)
    refusing = await narrow(hosts, lambda entries: list(filter(refuses, entries)))
    warnings = [
        f"{name} refuses the overlay, and may not reach {device.name}; see wgmap peer show {name}"
        for name in (entry.peer.name for entry in refusing[:MAX_NAMED_HOSTS])
    ]
    if len(refusing) > MAX_NAMED_HOSTS:
        warnings.append(f"{len(refusing) - MAX_NAMED_HOSTS} more hosts refuse the overlay")
    return warnings


def _members(state: State, device: Peer) -> list[Peer]:
    """Return the registered member hosts of a device's gateway; none if the device has no site."""
    numbers = state.groups.members(device.spec.group) if sites_of(state, device) else ()
    return [state.peers[number] for number in sorted(numbers) if number in state.peer_mappings]
