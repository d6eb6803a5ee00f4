"""All tenants of a full shared gateway fail over at once, at one slow responder.

The members' election, and the responder with its limits and its backlog, are the product's. The
responder's CPU is a model, and the log commits at once.
"""

import random
from collections import Counter, deque
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_network
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import structs

from support.builders.tables import SETTINGS, Network, control, enrolled, mapped, prefix
from support.sim.agents.world import Timer, World
from wgmap.identifiers import PeerNumber, TenantId
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol.shared_gateways import SLOTS
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.holding import Holding
from wgmap_agent.core.hosting import Hosting
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Attachment, Group, Saved
from wgmap_cluster.responder.actions import Action, Send
from wgmap_cluster.responder.backlog import Backlog, QueuedDatagram
from wgmap_cluster.state.peer_spec import GroupSpec, PeerSpec
from wgmap_cluster.state.rows import Peer, Row, Tenant
from wgmap_cluster.state.rules import decide
from wgmap_cluster.stream.messages import Propose

SERVE_S = 0.001  # of one datagram
READ_S = SERVE_S / 5  # Even a datagram that is shed costs this much, so retries can crowd out work.
POOL = "10.66.128.0/24"
GROUP = Group("gw", (ip_network(POOL),), IPv4Address("192.0.2.100"))
HOSTED = Settings(hosting=Hosting(machine_decides_role=True))
SERVER = IPv6Address(SETTINGS.address)


def rows_of(tenant: TenantId) -> list[Row]:
    """Return a tenant with a group and two members, of which the first is the holder."""
    spec = PeerSpec((prefix(POOL),), as_group=GroupSpec(bytes((192, 0, 2, 100))))
    group = Peer(PeerNumber(3 * tenant), "gw", b"", b"", tenant, spec)
    rows: list[Row] = [Tenant(tenant, name=f"t{tenant}"), group]
    for seat in (1, 2):
        name = f"a{group.number + seat}"
        peer = enrolled(name, f"10.66.0.{seat}/32", tenant=tenant)
        rows.append(structs.replace(peer, spec=structs.replace(peer.spec, group=group.number)))
        owned = [f"10.66.0.{seat}/32", *([POOL] if seat == 1 else [])]
        rows += (mapped(name, each, tenant=tenant, rloc=f"192.0.2.{seat}") for each in owned)
    return rows


class Member:
    """One member's election, without the rest of its agent."""

    def __init__(self, fleet: "Fleet", number: int, *, is_holder: bool) -> None:
        self.address = control(f"a{number}")
        self._fleet = fleet
        self._context = Context(HOSTED, fleet.rng, 0.0)
        self._timer = Timer(fleet.world, self._on_timer)
        known = [SimpleNamespace(info=SimpleNamespace(control_address=SERVER))]
        servers: Any = SimpleNamespace(all=known, responsive=lambda _: known, postpone_poll=id)
        saved = replace(Saved(), is_holder=is_holder)
        self.holding = Holding(self._context, GROUP, saved, Attachment(), servers)
        self.holding.start(fleet.world.now)
        self.flush()

    def flush(self) -> None:
        for _, datagram in self._context.replies.datagrams:
            self._fleet.receive(self.address, datagram)
        self._context.replies.datagrams.clear()
        self._timer.set(self._context.timers.deadline())

    def _on_timer(self) -> None:
        while self._context.timers.run_next(self._fleet.world.now):
            pass
        self.flush()


class Fleet:
    """The responder, and the members on both machines."""

    def __init__(self) -> None:
        self.world = World()
        self.rng = random.Random(1)
        tenants = list(map(TenantId, range(1, SLOTS + 1)))
        self.network = Network(*(row for tenant in tenants for row in rows_of(tenant)))
        self.world.run(self.network.now)
        self.service = self.network.service
        self.received = 0
        self.commits = 0
        self._socket = deque[tuple[str, bytes]]()
        self._backlog = Backlog(Counter(), self.service.budget.request_time)
        self._cpu = Timer(self.world, self._work)
        self.first = [Member(self, 3 * tenant + 1, is_holder=True) for tenant in tenants]
        self.second = [Member(self, 3 * tenant + 2, is_holder=False) for tenant in tenants]
        self._members = {member.address: member for member in (*self.first, *self.second)}

    def receive(self, source: str, datagram: bytes) -> None:
        self.received += 1
        self._socket.append((source, datagram))
        if not self._cpu.is_running:
            self._cpu.start(0.0)

    def _work(self) -> None:
        """Move one datagram from the socket to the backlog, or else serve one from there."""
        now = self.network.now = self.world.now
        if self._socket:
            self._cpu.start(READ_S)
            address, data = self._socket.popleft()
            if self.service.admit(data, (address, LISP_PORT), now):
                tenant = self.service.tenant_at(address)
                self._backlog.add(QueuedDatagram(data, (address, LISP_PORT), now, tenant))
        elif queued := self._backlog.pop(now):
            self._cpu.start(SERVE_S)
            self._execute(list(self.service.serve(queued.data, queued.source, now)))

    def _execute(self, actions: list[Action]) -> None:
        for action in actions:
            if isinstance(action, Send):
                member = self._members[action.destination[0]]
                member.holding.on_message(self.world.now, SERVER, action.datagram)
                member.flush()
            elif isinstance(action, Propose):
                self.commits += 1
                rows = decide(self.service.consumer.tables, action.command).rows
                self._execute(self.network.change(*rows))


@pytest.mark.slow
def test_the_claims_of_all_tenants_succeed_without_a_collapse_or_a_refusal() -> None:
    fleet = Fleet()
    fleet.world.run(60)
    before = fleet.received
    for members, has_address in ((fleet.first, False), (fleet.second, True)):
        for member in members:
            member.holding.on_address(fleet.world.now, has_address=has_address)
            member.flush()
    # Even without any repetition, the responder needs 6 s for the claims.
    assert fleet.world.run(30, lambda: fleet.commits == SLOTS), fleet.commits
    assert fleet.received - before < 10 * SLOTS
    assert not any(fleet.service.counters[f"rejected.{each}"] for each in ("limited", "log_share"))
