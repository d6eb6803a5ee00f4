"""A change reaches the agents that use a mapping, whichever server has died just before it."""

from collections.abc import Callable
from dataclasses import replace
from ipaddress import IPv6Address
from typing import Any

import pytest

from support.sim.agents.host import Host
from support.sim.agents.lab import Lab, start_lab
from wgmap_agent.core.control.checks import Checks
from wgmap_agent.core.settings import Settings

pytestmark = pytest.mark.pairwise

TWO_CHECKS_S = 2 / 3 * Settings().renew_s  # After this time a second server has a new peer.


def start_with_tunnels(delay: float, agents: int = 2, seed: int = 0) -> Lab:
    """Return a lab in which the first agent has had contact with all others."""
    lab = start_lab(delay, agents=agents, seed=seed)
    alice, *peers = lab.hosts
    for peer in peers:
        alice.app.ping(peer.eid)
    lab.wait_until(lambda: not alice.app.unanswered, 5)
    lab.run(2.0)
    return lab


def has_two_subscriptions(host: Host) -> bool:
    """Return whether a host is subscribed to each of its peers at two servers or more."""
    return not any(host.counter(f"now.peers_subscriptions_{count}") for count in (0, 1))


@pytest.mark.parametrize("delay", [0.0, 0.02])
@pytest.mark.parametrize("role", ["requester", "destination"])
@pytest.mark.parametrize("dead_server", range(3))
def test_a_mapping_change_reaches_subscribers_whichever_server_died_just_before(
    delay: float, role: str, dead_server: int
) -> None:
    lab = start_with_tunnels(delay, seed=dead_server)
    subscriber, mover = lab.hosts if role == "requester" else reversed(lab.hosts)
    subscriber.app.ping_every(5.0, mover.eid, int(TWO_CHECKS_S / 5))
    lab.wait_until(lambda: has_two_subscriptions(subscriber), TWO_CHECKS_S)
    lab.servers[dead_server].die()
    mover.data.is_dead = True  # Otherwise its packets would reveal its new address.
    mover.move("192.0.2.91")
    # A registration that goes to the dead server is repeated at the next one.
    lab.wait_until(lambda: subscriber.data.peers[mover.data_key].endpoint == mover.endpoint, 1.0)


def test_the_subscriptions_at_a_lost_server_move_to_another() -> None:
    lab = start_with_tunnels(0.02, agents=6)
    lab.servers[0].die()
    lab.run(Settings().renew_s + 5)
    assert has_two_subscriptions(lab.hosts[0]), lab.trace()


def test_a_single_server_is_not_asked_twice() -> None:
    lab = start_lab(0.0, servers=1)
    alice, bob = lab.hosts
    refreshed = alice.counter("mapping_refreshed")
    lab.time_ping(alice, bob)
    lab.run(20)
    assert alice.counter("mapping_refreshed") == refreshed
    assert alice.counter("now.peers_subscriptions_1") == 1


def test_a_peer_revoked_while_the_agent_was_down_is_removed_after_one_server_answer() -> None:
    """The agent finds it only on the device, so no revocation names it. Then the servers die."""
    lab = Lab(delay=0.02, agents=1)
    (alice,) = lab.hosts
    router = lab.add_host(2, subnets=[f"10.66.{100 + number}.0/24" for number in range(20)])
    lab.start()
    lab.time_ping(alice, router)
    lab.wait_until(lab.is_up, 5)
    alice.stop()
    alice.saved = replace(alice.saved, peers=())
    lab.revoke(router.number)

    def held_prefixes() -> int:
        return sum(len(peer.eids) for peer in alice.status().peers)

    alice.start()
    assert held_prefixes() == len(router.prefixes)
    lab.wait_until(lambda: held_prefixes() < len(router.prefixes), 10)
    lab.kill_servers()
    lab.run(1)
    assert not alice.data.peers


def ignore_lookups(lab: Lab, target: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lose all messages of the servers that name a host's address."""
    for server in lab.servers:

        def send(
            agent: IPv6Address, label: str, message: bytes, real: Any = server.send_lisp
        ) -> None:
            if target.eid.packed not in message or agent == target.control_address:
                real(agent, label, message)

        monkeypatch.setattr(server, "send_lisp", send)


def start_until_expiry() -> tuple[Lab, Host, Host]:
    """Return two hosts that keep talking. The mapping of the second has a minute left."""
    lab = start_with_tunnels(0.02)
    alice, bob = lab.hosts
    records = tuple(replace(record, ttl_minutes=1) for record in lab.records_of(bob))
    lab.servers[0].notify(alice, records)
    bob.app.ping_every(5.0, alice.eid, 200)
    return lab, alice, bob


@pytest.mark.slow
def test_a_peer_is_removed_if_servers_with_a_quorum_do_not_confirm_its_mapping(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lab, alice, bob = start_until_expiry()
    ignore_lookups(lab, bob, monkeypatch)
    monkeypatch.setattr(Checks, "on_answer", lambda *_: None)  # Its stamp would confirm it too.
    lab.run(60)
    assert bob.data_key in alice.data.peers
    lab.run(180)  # Four trials: in the first, an idle host has no sign of a quorum.
    assert bob.data_key not in alice.data.peers
    assert alice.counter("peer_unconfirmed_removed") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("begin", "end"), [(Lab.kill_servers, Lab.revive_servers), (Lab.lose_quorum, Lab.regain_quorum)]
)
def test_a_peer_is_kept_during_and_after_an_outage_of_the_servers(
    begin: Callable[[Lab], None], end: Callable[[Lab], None]
) -> None:
    lab, alice, bob = start_until_expiry()
    lab.run(1)
    begin(lab)
    lab.run(240)
    end(lab)
    lab.run(150)
    assert not alice.counter("peer_unconfirmed_removed")
    assert not bob.app.unanswered
