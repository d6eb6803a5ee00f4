"""Real agents and responders exchange their longest messages in tunnels that carry no fragments."""

import pytest

from support.sim.agents.lab import Lab
from support.sim.agents.network import Fault
from support.sim.agents.wireguard import Payload, WireGuardInterface
from wgmap.protocol.parts import PACKET_BYTES, SMALL_PACKET_BYTES
from wgmap_agent.core.control.servers import MAX_SERVERS
from wgmap_cluster.state.prefixes import MAX_PREFIXES


@pytest.mark.slow
@pytest.mark.parametrize("lossy", ["register", "reply", "push", "ack"])
def test_a_peer_with_64_prefixes_registers_and_is_reached(lossy: str) -> None:
    lab = Lab(delay=0.005, agents=0, servers=1)
    router = lab.start_host(1, *(f"10.66.{100 + each}.0/24" for each in range(MAX_PREFIXES - 1)))
    caller = lab.start_host(2)
    callee = lab.start_host(3)
    loss = Fault(f"ctl.data.{lossy}", skip=3, count=2)
    lab.network.faults.append(loss)
    lab.start()
    lab.time_ping(caller, router)
    lab.time_ping(router, callee)
    lab.run(5)
    assert loss.matched > loss.skip
    for host in (caller, callee):
        assert len(host.data.peers[router.data_key].allowed_ips) == MAX_PREFIXES
    assert not lab.servers[0].service._notifier.outboxes


def test_the_lowest_path_mtu_stops_no_registration_contact_or_revocation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """In both directions the path MTU is forged, and the store of fragments is full."""
    send = WireGuardInterface.send

    def send_unless_fragmented(interface: WireGuardInterface, payload: Payload) -> None:
        content = payload.content
        if not (isinstance(content, bytes) and len(content) > SMALL_PACKET_BYTES):
            send(interface, payload)

    monkeypatch.setattr(WireGuardInterface, "send", send_unless_fragmented)
    lab = Lab(delay=0.005, agents=0, servers=1)
    router = lab.start_host(1, *(f"10.66.{100 + each}.0/24" for each in range(MAX_PREFIXES - 1)))
    caller = lab.start_host(2)
    callee = lab.start_host(3)
    lab.start()
    lab.time_ping(caller, router)
    lab.time_ping(router, callee)
    lab.run(5)
    assert not lab.servers[0].service._notifier.outboxes
    assert all(router.data_key in host.data.peers for host in (caller, callee))
    lab.revoke(1)
    lab.run(1)
    assert not any(router.data_key in host.data.peers for host in (caller, callee))


def test_an_agent_that_knows_one_server_learns_of_32() -> None:
    lab = Lab(agents=0, servers=MAX_SERVERS)
    host = lab.add_host(100, "192.0.2.100")
    host.servers = host.servers[:1]
    host.start()
    lab.run(2)
    assert len(host.control.peers) == MAX_SERVERS


def test_the_simulator_refuses_a_datagram_that_would_need_fragments() -> None:
    lab = Lab(agents=0, servers=1)
    host = lab.start_host(1)
    server = lab.servers[0].info.control_address
    with pytest.raises(AssertionError, match="fragments"):
        host.control.send(Payload(host.control_address, server, bytes(PACKET_BYTES + 1)))
