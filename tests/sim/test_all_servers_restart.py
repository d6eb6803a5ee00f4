"""All servers are killed and return: how soon their hosts are subscribed again, and by what."""

from collections.abc import Callable
from functools import partial
from ipaddress import IPv6Address

import pytest

from support.sim.agents.lab import Lab
from wgmap.lisp import codec
from wgmap_agent.core.control.subscriptions import SPREAD_S

DELAY_S = 0.02
HOSTS = 4
PING_INTERVAL_S = 45.0


def lab_without_servers(outage_s: float = 20.0) -> Lab:
    """Return hosts in a ring of tunnels, whose servers have lost all but their WireGuard."""
    lab = Lab(delay=DELAY_S, agents=HOSTS)
    lab.start()
    for host, peer in zip(lab.hosts, [*lab.hosts[1:], lab.hosts[0]], strict=True):
        host.app.ping_every(PING_INTERVAL_S, peer.eid, 20)
    lab.run(lab.settings.renew_s / 2)
    for server in lab.servers:
        server.processes[0].freeze()
    lab.run(outage_s)
    return lab


def restart(lab: Lab) -> None:
    for server in lab.servers:
        server.restart()


def are_subscribed(lab: Lab) -> bool:
    """Return whether some server would tell each host of the list of servers and of both peers."""
    tables = [server.service._notifier.subscriptions for server in lab.servers]
    agents = (lab.registration(host).peer for host in lab.hosts)
    return all(any(len(table.subjects_of(agent)) == 3 for table in tables) for agent in agents)


@pytest.mark.parametrize("outage_s", [20.0, 400.0])
def test_hosts_that_hear_an_announcement_are_subscribed_one_trip_later(outage_s: float) -> None:
    lab = lab_without_servers(outage_s)
    restart(lab)
    assert not are_subscribed(lab)
    lab.wait_until(partial(are_subscribed, lab), 3 * DELAY_S)


@pytest.mark.parametrize("election_s", [3.0, 8.0, 15.0])
def test_hosts_repeat_the_checks_that_meet_an_election_just_after_the_announcements(
    election_s: float,
) -> None:
    lab = lab_without_servers()
    restart(lab)
    lab.run(1.5 * DELAY_S)
    lab.lose_quorum()
    lab.run(election_s)
    assert not are_subscribed(lab)
    lab.regain_quorum()
    lab.wait_until(partial(are_subscribed, lab), 1.1 * (election_s + SPREAD_S) + DELAY_S)


def test_those_repeats_end_while_the_servers_have_no_quorum() -> None:
    lab = lab_without_servers()
    restart(lab)
    lab.run(1.5 * DELAY_S)
    lab.lose_quorum()
    lab.run(lab.settings.renew_s / 3)
    before = lab.hosts[0].counter("check_sent")
    lab.run(0.8 * lab.settings.renew_s)
    assert lab.hosts[0].counter("check_sent") - before <= len(lab.servers)


def test_hosts_that_miss_every_announcement_are_subscribed_by_their_next_check() -> None:
    def lose_notifications(
        send: Callable[[IPv6Address, str, bytes], None], agent: IPv6Address, label: str, data: bytes
    ) -> None:
        if data[0] >> 4 != codec.TYPE_MAP_NOTIFY:
            send(agent, label, data)

    lab = lab_without_servers()
    for server in lab.servers:
        server.send_lisp = partial(lose_notifications, server.send_lisp)
    restart(lab)
    lab.run(SPREAD_S)
    assert not are_subscribed(lab)
    lab.wait_until(partial(are_subscribed, lab), lab.settings.renew_s / len(lab.servers))
