"""Servers answer few NAT probes, and yet a host notices when its NAT changes."""

from collections import Counter
from ipaddress import ip_address

import pytest

from support.sim.agents.host import Host
from support.sim.agents.lab import Lab
from support.sim.agents.network import ALWAYS, Captured, Fault
from wgmap.protocol import nat_probe
from wgmap_agent.core.control.discovery import FIRST_QUIET_REPEAT_S, IDLE_INTERVAL_S
from wgmap_agent.core.control.servers import SELDOM_S
from wgmap_agent.core.settings import Settings

NEW_ADDRESS = ip_address("198.51.100.200")
KEEPALIVE_S = Settings().keepalive_s
PAUSE_S = 3.0  # from the end of a peer's data until a dump has shown the pause
REGISTRATION_S = 0.3


def start(nat: str, *, servers: int = 3, keepalive_s: int = KEEPALIVE_S) -> tuple[Lab, Host, Host]:
    """Return a lab, a host behind a NAT, and a peer without one."""
    settings = Settings(keepalive_s=keepalive_s)
    lab = Lab(seed=1, delay=0.02, agents=0, servers=servers, settings=settings)
    home = lab.add_host(1, nat=nat)
    peer = lab.add_host(2)
    lab.start()
    lab.run(5)
    return lab, home, peer


def receive_stream(lab: Lab, home: Host, peer: Host) -> None:
    """Let a host receive data that ends now, and leave none of its own unanswered."""
    peer.app.ping(home.eid)
    lab.run(15)
    home.app.ping_every(0.2, peer.eid, 15)
    lab.run(3)


def restart_nat(host: Host) -> None:
    host.network.gateways[host.address].restart(NEW_ADDRESS)


def has_registered_new_address(lab: Lab, host: Host) -> bool:
    return lab.registered_addresses(host) == [str(NEW_ADDRESS)]


def count_kinds(sent: list[Captured]) -> Counter[str]:
    return Counter(each.datagram.kind for each in sent)


@pytest.mark.parametrize(
    ("nat", "interval_s"),
    [("change", KEEPALIVE_S), ("symmetric", KEEPALIVE_S), ("keep", IDLE_INTERVAL_S)],
)
def test_an_idle_host_gets_one_answer_in_four_to_five_minutes(nat: str, interval_s: float) -> None:
    lab, _, _ = start(nat)
    sent = lab.network.capture()
    lab.run(1200)
    kinds = count_kinds(sent)
    assert kinds["probe.answer"] == 4
    assert 1200 / interval_s <= kinds["probe.request"] <= 1200 / (0.8 * interval_s)


@pytest.mark.parametrize("nat", ["keep", "change"])
def test_a_pause_of_data_causes_no_answer_and_wakes_no_control_tunnel(nat: str) -> None:
    lab, home, peer = start(nat, keepalive_s=200)
    receive_stream(lab, home, peer)
    pauses = home.counter("tunnel_event_paused")
    sent = lab.network.capture()
    lab.run(20)
    assert home.counter("tunnel_event_paused") == pauses + 1
    kinds = count_kinds(sent)
    assert kinds["probe.request"] == 5, "after 0, 1, 3, 7 and 15 s, each wait up to a fifth shorter"
    assert kinds["probe.answer"] == kinds["ctl.data"] == 0


def test_the_repeats_after_a_pause_end_with_the_next_answer() -> None:
    lab, home, peer = start("keep")
    receive_stream(lab, home, peer)
    lab.run(IDLE_INTERVAL_S)
    sent = lab.network.capture()
    lab.run(2 * IDLE_INTERVAL_S)
    kinds = count_kinds(sent)
    assert kinds["probe.request"] == kinds["probe.answer"] == 2


@pytest.mark.parametrize("nat", ["change", "symmetric"])
def test_an_idle_host_registers_with_the_cookie_from_its_next_quiet_probe(nat: str) -> None:
    lab, home, _ = start(nat, servers=1)
    lab.run(100)  # The cookies of the start have expired.
    restart_nat(home)
    sent = lab.network.capture()
    lab.wait_until(lambda: has_registered_new_address(lab, home), KEEPALIVE_S + REGISTRATION_S)
    kinds = count_kinds(sent)
    assert kinds["probe.request"] == kinds["probe.answer"] == 1


@pytest.mark.parametrize("keepalive_s", [KEEPALIVE_S, 0])
@pytest.mark.parametrize("nat", ["keep", "change"])
def test_a_nat_restart_is_noticed_at_the_pause_that_it_causes(nat: str, keepalive_s: int) -> None:
    lab, home, peer = start(nat, keepalive_s=keepalive_s)
    receive_stream(lab, home, peer)
    restart_nat(home)
    sent = lab.network.capture()
    lab.wait_until(lambda: count_kinds(sent)["probe.request"], PAUSE_S)
    lab.wait_until(lambda: has_registered_new_address(lab, home), REGISTRATION_S)
    woken = {each.datagram.destination for each in sent if each.datagram.kind == "ctl.data"}
    assert len(woken) == len(lab.servers), "the NAT has lost the control tunnels too"


@pytest.mark.parametrize("lost", ["probe.request", "probe.answer"])
def test_a_quiet_probe_after_a_pause_is_repeated_since_it_may_be_lost(lost: str) -> None:
    lab, home, peer = start("keep", servers=1)
    receive_stream(lab, home, peer)
    restart_nat(home)
    lab.network.faults.append(fault := Fault(lost))
    lab.wait_until(lambda: fault.matched, PAUSE_S)
    limit_s = FIRST_QUIET_REPEAT_S + REGISTRATION_S
    lab.wait_until(lambda: has_registered_new_address(lab, home), limit_s)
    assert home.counter("tunnel_event_quiet") == 0


@pytest.mark.parametrize("outage_s", [10.0, 70.0])
def test_a_router_that_is_down_at_the_pause_is_noticed_soon_after_its_return(
    outage_s: float,
) -> None:
    """Behind a NAT that keeps the port, the next periodic probe is minutes away."""
    lab, home, peer = start("keep")
    receive_stream(lab, home, peer)
    lab.network.faults.append(Fault("probe", count=ALWAYS))  # Silent servers would cause probes.
    lab.run(outage_s)
    lab.network.faults.clear()
    restart_nat(home)
    limit_s = min(outage_s, SELDOM_S) + REGISTRATION_S
    lab.wait_until(lambda: has_registered_new_address(lab, home), limit_s)
    assert home.counter("tunnel_event_quiet") == 0


@pytest.mark.parametrize("dead", range(3))
@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "after a pause"])
def test_a_dead_witness_costs_at_most_one_more_quiet_probe(dead: int, is_idle: bool) -> None:
    lab, home, peer = start("change")
    if not is_idle:
        receive_stream(lab, home, peer)
    lab.servers[dead].die()
    restart_nat(home)
    sent = lab.network.capture()
    lab.wait_until(lambda: count_kinds(sent)["probe.answer"], 2 * KEEPALIVE_S)
    assert count_kinds(sent)["probe.request"] <= 2
    lab.wait_until(lambda: has_registered_new_address(lab, home), REGISTRATION_S)


def test_a_host_that_hears_no_server_demands_an_answer_with_its_next_probe() -> None:
    """Only such probes can show that a flow is dead (``dead_flows``)."""
    lab, home, peer = start("change")
    lab.network.faults.append(Fault("ctl", source=home.name, count=ALWAYS))
    home.app.ping(peer.eid)
    lab.run(KEEPALIVE_S + 5)
    sent = lab.network.capture()
    lab.run(2 * KEEPALIVE_S)
    probes = [each.datagram.content for each in sent if each.datagram.kind == "probe.request"]
    assert {probe[2:4] for probe in probes} == {bytes(2)}, "none expects a port"


def test_a_server_that_answers_every_quiet_probe_causes_no_registration(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(nat_probe, "is_unchanged", lambda *_: False)
    lab, home, _ = start("change")
    registrations = home.counter("registration_sent")
    sent = lab.network.capture()
    lab.run(100)
    kinds = count_kinds(sent)
    assert 4 <= kinds["probe.answer"] == kinds["probe.request"] <= 5
    assert home.counter("registration_sent") == registrations
    assert home.counter("early_rejected") == 0
    restart_nat(home)
    lab.wait_until(lambda: has_registered_new_address(lab, home), KEEPALIVE_S + REGISTRATION_S)
