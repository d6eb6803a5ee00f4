"""The simulated hosts against three real servers, with real WireGuard at the servers' end."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import closing

import pytest

from bench.runner import Run
from bench.support.clients import create_host
from wgmap_agent.core.nonces import Purpose
from wgmap_chaos.crowd.crowd import Crowd
from wgmap_chaos.crowd.events import Notification, Observer, number_in
from wgmap_chaos.crowd.identity import EndpointKind, Identity
from wgmap_chaos.crowd.members import Member
from wgmap_chaos.faults import servers
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.workloads import client_host

pytestmark = [pytest.mark.netns, pytest.mark.drill]

STUCK_S = 240.0


class Notifications(Observer):
    def __init__(self) -> None:
        self.numbers: set[tuple[str, int]] = set()  # with the name of the notified host

    def on_notification(self, host: Identity, notification: Notification) -> None:
        self.numbers.add((host.name, number_in(notification.records)))


def identity_of(number: int, kind: EndpointKind) -> Identity:
    member = Member(number)
    keys = member.control_key, member.data_key.public
    return Identity(f"c{number}", *keys, (member.eid,), member.underlay, endpoint_kind=kind)


async def until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.05)


async def live_through_a_restart(lab: Lab, crowd: Crowd) -> None:
    notifications = Notifications()
    crowd.environment.observer = notifications
    hosts = [crowd.add(identity_of(number, kind)) for number, kind in enumerate(EndpointKind)]
    *others, numbered = hosts
    [eid] = numbered.identity.eids
    client_host.enrol(lab.file.servers[0], [host.identity.enrolment() for host in hosts])
    await asyncio.gather(*map(crowd.start, hosts))
    for host in others:
        while not host.active_peers:
            await crowd.look_up(host, eid, Purpose.CONTACT)
    await asyncio.gather(*map(crowd.move, hosts))
    for name in lab.server_names:
        acknowledgement = await crowd.register(numbered, only=name)
        assert acknowledgement.number == numbered.number
    while not (answer := await crowd.look_up(others[0], eid, Purpose.REVALIDATE)).is_authoritative:
        pass
    assert number_in(answer.records) == numbered.number
    await until(lambda: all(host.is_subscribed_at(numbered.incarnations) for host in hosts))

    async with servers.killed(lab, ["ms1"]):
        await crowd.register(numbered)
        expected = {(host.identity.name, numbered.number) for host in others}
        await until(lambda: expected <= notifications.numbers)
    while (await crowd.look_up(numbered, eid, only="ms1")).server != "ms1":
        pass
    await until(lambda: all(host.is_subscribed_at(numbered.incarnations) for host in hosts))


def test_hosts_register_move_and_stay_subscribed_while_a_server_restarts() -> None:
    async def run_crowd(lab: Lab) -> None:
        sock = socket_in(create_host(lab), socket.AF_INET)
        with closing(Crowd(sock, client_host.servers(lab.file))) as crowd:
            async with asyncio.timeout(STUCK_S):
                await live_through_a_restart(lab, crowd)

    with Run(short=True).lab(agents=0) as lab:
        asyncio.run(run_crowd(lab))
