"""After a redial, packets keep a NAT's stale entries alive; the agent abandons those flows."""

from ipaddress import ip_address
from typing import Any

import pytest

from support.sim.agents.host import CONTROL_PORT, DATA_PORT, Host
from support.sim.agents.lab import Lab
from support.sim.agents.network import ALWAYS, Datagram, Fault
from wgmap.protocol import nat_probe
from wgmap_agent.core.control.dead_flows import GRACE_S, SILENCE_S
from wgmap_agent.core.control.discovery import IDLE_INTERVAL_S
from wgmap_agent.core.control.servers import SELDOM_S
from wgmap_agent.core.settings import Settings

NEW_ADDRESS = ip_address("198.51.100.201")
BACK_S = 60.0
DIRECT_S = IDLE_INTERVAL_S + 4 * SELDOM_S  # the pause, the trials before it, and a backoff after it


def start(nat: str = "keep", *, changes_port: bool = True) -> tuple[Lab, Host, Host]:
    """Return a lab, a host behind a NAT, and a peer with which it has a tunnel."""
    lab = Lab(seed=1, delay=0.01, agents=0, servers=2, settings=Settings(changes_port=changes_port))
    home = lab.add_host(1, nat=nat)
    peer = lab.add_host(2, nat="keep")
    lab.start()
    home.app.ping_every(5.0, peer.eid, 120)
    lab.run(4)
    return lab, home, peer


def redial(host: Host) -> None:
    host.network.gateways[host.address].redial(NEW_ADDRESS)


def is_answered(lab: Lab, sender: Host, receiver: Host) -> bool:
    ping = sender.app.ping(receiver.eid)
    lab.run(1)
    return ping in sender.app.answered


def path(host: Host, other: Host) -> str | None:
    peer = host.peer(other.eid)
    return peer.path if peer else None


def test_a_host_recovers_within_a_minute_from_stale_nat_entries_after_a_redial() -> None:
    lab, home, peer = start()
    redial(home)
    lab.run(SILENCE_S)
    assert not is_answered(lab, home, peer)
    lab.run(BACK_S - SILENCE_S - 3)
    assert is_answered(lab, home, peer)
    assert is_answered(lab, peer, home)
    assert home.status().problems == ()


@pytest.mark.slow
@pytest.mark.parametrize("nat", ["keep", "change"])
def test_after_a_redial_the_probes_pause_and_direct_paths_return(nat: str) -> None:
    lab, home, peer = start(nat)
    redial(home)
    lab.wait_until(lambda: str(NEW_ADDRESS) in lab.registered_addresses(home), DIRECT_S)
    lab.wait_until(lambda: path(home, peer) == path(peer, home) == "direct", SELDOM_S)


@pytest.mark.slow
def test_a_redial_at_the_end_of_a_long_outage_is_cured_in_a_minute() -> None:
    lab, home, peer = start()
    lab.network.faults.append(Fault("", destination=home.name, count=ALWAYS))
    lab.run(150)
    redial(home)
    lab.network.faults.clear()
    lab.run(BACK_S - 1)
    assert is_answered(lab, home, peer)


@pytest.mark.slow
def test_a_host_that_a_redial_has_driven_to_tls_returns_to_udp_on_its_port() -> None:
    lab, home, _ = start()
    for server in lab.servers:
        server.offer_tls()
    redial(home)
    lab.wait_until(lambda: home.agent.attachment.uses_tls, SILENCE_S)
    lab.wait_until(lambda: not home.agent.attachment.uses_tls, DIRECT_S)
    assert home.control.port == CONTROL_PORT


@pytest.mark.slow
def test_a_restart_returns_to_the_configured_port_and_leaves_it_if_it_is_still_dead() -> None:
    lab, home, peer = start()
    redial(home)
    lab.run(BACK_S)
    home.start()
    assert home.control.port == CONTROL_PORT
    lab.run(BACK_S - 1)
    assert home.control.port != CONTROL_PORT
    assert is_answered(lab, home, peer)


@pytest.mark.slow
@pytest.mark.parametrize("outage_s", [15, 24, 28, 100])
def test_no_port_changes_while_all_servers_are_down_or_when_they_return(outage_s: int) -> None:
    """A server that returns announces itself to the endpoints that it knows."""
    lab, home, _ = start()
    lab.kill_servers()
    home.app.ping(ip_address("10.66.99.1"))
    sent = lab.network.capture()
    lab.run(outage_s)
    lab.revive_servers()
    lab.run(SELDOM_S + GRACE_S)
    assert home.control.port == CONTROL_PORT
    trials = [each for each in sent if each.sender is home and each.datagram.kind == "probe.trial"]
    assert len(trials) <= len(lab.servers) * (1 + outage_s // SILENCE_S)


@pytest.mark.slow
def test_a_host_that_all_servers_reject_changes_its_port_with_backoff() -> None:
    lab, home, _ = start()
    lab.network.faults.append(Fault("ctl", source=home.name, count=ALWAYS))
    home.app.ping(ip_address("10.66.99.1"))
    sent = lab.network.capture()
    lab.run(300)
    handshakes = (each for each in sent if each.sender is home and each.datagram.kind == "ctl.init")
    ports = {each.datagram.source.port for each in handshakes} - {CONTROL_PORT}
    assert 2 <= len(ports) <= 5


@pytest.mark.slow
def test_a_replayed_probe_answer_does_not_change_the_control_port() -> None:
    lab, home, _ = start()
    lab.network.faults.append(Fault("", destination=home.name, count=ALWAYS))
    sent = lab.network.capture()
    lab.wait_until(lambda: sent and sent[-1].datagram.kind == "probe.answer", BACK_S)
    earlier_answer = sent[-1].datagram.content
    lab.run(2 * SELDOM_S)
    home.call(home.agent.dead_flows.on_answer, earlier_answer)
    lab.run(GRACE_S + 1)
    assert home.control.port == CONTROL_PORT


@pytest.mark.slow
def test_a_host_returns_to_its_port_after_a_forged_answer_has_moved_it_to_a_blocked_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lab, home, _ = start()
    send = lab.network.send
    trials: list[bytes] = []

    def firewall(sender: Any, datagram: Datagram) -> None:
        if sender is home and datagram.kind == "probe.trial":
            trials.append(datagram.content)
        if sender is not home or datagram.source.port in {CONTROL_PORT, DATA_PORT}:
            send(sender, datagram)

    monkeypatch.setattr(lab.network, "send", firewall)
    lab.network.faults.append(Fault("", destination=home.name, count=ALWAYS))
    lab.wait_until(lambda: trials, BACK_S)
    forged = bytes((nat_probe.ANSWER, 0, 0, 0)) + nat_probe.nonce_of(trials[0]) + bytes(32)
    home.call(home.agent.dead_flows.on_answer, forged)
    lab.wait_until(lambda: home.control.port != CONTROL_PORT, GRACE_S + 1)
    lab.network.faults.clear()
    lab.wait_until(lambda: home.control.port == CONTROL_PORT, 2 * BACK_S)
    lab.run(GRACE_S)
    heard_at = max(server.heard_at or 0.0 for server in home.agent.ordered_servers(lab.now))
    assert heard_at > lab.now - GRACE_S


@pytest.mark.slow
def test_a_host_with_a_fixed_port_uses_no_other() -> None:
    lab, home, _ = start(changes_port=False)
    redial(home)
    sent = lab.network.capture()
    lab.run(BACK_S)
    assert home.control.port == CONTROL_PORT
    assert "probe.trial" not in {each.datagram.kind for each in sent}
