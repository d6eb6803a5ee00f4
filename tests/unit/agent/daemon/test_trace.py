"""``trace`` of an address outside the overlay follows the packet to the chosen exit node."""

from dataclasses import replace
from ipaddress import ip_address, ip_network
from unittest.mock import AsyncMock, MagicMock

import pytest

from support.core_control import IDENTITY
from wgmap_agent.core.types import ExitState, ExitStatus
from wgmap_agent.daemon.control_socket import ControlSocket

WEB = "198.51.100.7"
EXIT = ExitStatus("gw", "10.66.200.1", "gw", ExitState.UP, (4,))


@pytest.mark.parametrize(
    ("address", "exit_node", "stop"),
    [
        (WEB, EXIT, None),
        (WEB, replace(EXIT, ip_versions=None), None),
        (WEB, None, "not inside the overlay"),
        ("192.168.9.9", EXIT, "it carries only packets to public addresses"),
        ("2001:db8:99::7", EXIT, "this host has no IPv6 overlay address"),
        (WEB, replace(EXIT, address=None), "gw has no address"),
        (WEB, replace(EXIT, state=ExitState.UNREACHABLE), "gw cannot be reached"),
        (WEB, replace(EXIT, ip_versions=(6,)), "gw does not forward IPv4"),
    ],
)
async def test_a_trace_via_an_exit_node_stops_at_the_step_that_would_drop_the_packet(
    address: str, exit_node: ExitStatus | None, stop: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = MagicMock()
    agent = service.running().agent
    agent.identity = replace(IDENTITY, prefixes=(ip_network("10.66.1.1/32"),))
    agent.attachment.held = ()
    agent.exit_status.return_value = exit_node
    trace_peer = AsyncMock(return_value=((), []))
    monkeypatch.setattr(ControlSocket, "_trace_peer", trace_peer)
    trace = await ControlSocket(service)._trace(ip_address(address))
    assert [step["detail"] for step in trace["steps"] if not step["ok"]] == ([stop] if stop else [])
    if stop is None:
        trace_peer.assert_awaited_once_with(ip_address("10.66.200.1"))
