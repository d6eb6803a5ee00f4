"""Sends the hostile tenant's attacks in turn, and records whether a server has processed each.

An attack is a burst (a *volley*) and a pause, not a flood, and goes to one server at a time. The
servers of a lab share a few cores, so the tenant's quota at all of them would be most of the
machine.
"""

import asyncio
import itertools
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import replace
from random import Random

from wgmap.clock import now
from wgmap.lisp.codec import TYPE_MAP_REPLY
from wgmap.protocol import joining, nat_probe, search
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.protocol.dns import DNS_PORT
from wgmap_chaos.crowd.identity import ServerEndpoint
from wgmap_chaos.history.records import Record, Volley
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.workloads.background import Pace, running
from wgmap_chaos.workloads.hostile_tenant import bystander, estate, messages, portal, requests
from wgmap_chaos.workloads.hostile_tenant.bystander import Bystander, Router
from wgmap_chaos.workloads.hostile_tenant.messages import Ends, MessageAttack, Way
from wgmap_chaos.workloads.hostile_tenant.portal import TRY_AGAIN, UNAVAILABLE, Portal
from wgmap_chaos.workloads.hostile_tenant.requests import LAST_INVITATION, RequestAttack
from wgmap_chaos.workloads.raw_client import RawClient, RawIdentity, RawTunnel

MESSAGE_VOLLEYS = 2  # for each volley of requests
RETRY_S = 1.0


class Host(RawClient):
    """A raw client that sends attacks, and answers nothing."""

    def __init__(
        self,
        identity: RawIdentity,
        netns: str,
        servers: Iterable[ServerEndpoint],
        cluster_key: ClusterKey,
    ) -> None:
        """Open its socket in a namespace; nothing is sent yet."""
        super().__init__(identity, netns, servers)
        self._cluster_key = cluster_key
        self._received_kinds: set[int | bytes] = set()  # kinds of messages

    def send(self, attack: MessageAttack, server: str) -> None:
        """Send a burst of one attack's messages to a server.

        If the attack gets no answer, a lookup goes first, whose answer shows that packets arrive.
        """
        for tunnel in self._tunnels.values():
            if attack.is_for_all or tunnel.server.name == server:
                if attack.answer is None:
                    tunnel.send(messages.plain_lookup(self.identity))
                ends = Ends(self.identity, tunnel.server, self._cluster_key)
                for _ in range(attack.copies):
                    self._send_by(attack.way, tunnel, attack.build(ends))

    def take_received_kinds(self) -> set[int | bytes]:
        """Return the kinds of the messages that have arrived since the last call."""
        received, self._received_kinds = self._received_kinds, set()
        return received

    def _send_by(self, way: Way, tunnel: RawTunnel, data: bytes) -> None:
        match way:
            case Way.LISP | Way.INVITATION:
                tunnel.send(data)
            case Way.DNS:
                tunnel.send(data, DNS_PORT)
            case Way.PACKET:
                tunnel.send_packet(data)
            case Way.UNDERLAY:
                self._send(data, tunnel.server.endpoint)

    def _on_datagram(self, tunnel: RawTunnel, data: bytes) -> None:
        if data[0] in (nat_probe.ANSWER, search.ANSWER):
            self._received_kinds.add(data[0])
        elif message := tunnel.receive(data):
            self._received_kinds.add(messages.kind_of(message))


class HostileTenant:
    """Runs the attacks of the hostile tenant, and an honest tenant that measures their effect."""

    def __init__(
        self,
        lab: Lab,
        netns: str,
        rate: float,
        pace: Pace,
        rng: Random,
        record: Callable[[Record], None],
    ) -> None:
        """Prepare the hostile tenant; ``rate`` is bursts of API requests per second, 0 for off."""
        self._lab = lab
        self._netns = netns
        self._rate = rate
        self._pace = pace
        self._rng = rng
        self._record = record
        self._clients: list[RawClient] = []
        self._victim = rng.choice(lab.server_names)
        self._last_invitation = LAST_INVITATION

    def set_servers(self, servers: Sequence[ServerEndpoint]) -> None:
        """Set the map servers."""
        for client in self._clients:
            client.set_servers(servers)

    @asynccontextmanager
    async def attacking(self, servers: Sequence[ServerEndpoint]) -> AsyncIterator[None]:
        """Run the hostile tenant's attacks during the block."""
        if not self._rate:
            yield
            return
        async with AsyncExitStack() as stack:
            honest = await self._add_bystander(stack, servers)
            api = await stack.enter_async_context(
                portal.new_tenant(self._lab, self._netns, estate.NAME)
            )
            invited, *routers = await self._add_hosts(stack, servers, api)
            async with running(
                honest.run(), self._send_requests(api), self._send_messages(invited, routers)
            ):
                yield

    async def _add_bystander(
        self, stack: AsyncExitStack, servers: Sequence[ServerEndpoint]
    ) -> Bystander:
        api = await stack.enter_async_context(
            portal.new_tenant(self._lab, self._netns, bystander.NAME)
        )
        identity = replace(estate.routers(api.tenant)[0], name=bystander.NAME)
        router = Router(identity, self._netns, servers)
        self._clients.append(stack.enter_context(closing(router)))
        honest = Bystander(self._lab, api, router, self._record)
        await honest.enrol()
        return honest

    async def _add_hosts(
        self, stack: AsyncExitStack, servers: Sequence[ServerEndpoint], api: Portal
    ) -> list[Host]:
        """Enrol the tenant's peers; return a host with only an invitation, and the routers."""
        routers = estate.routers(api.tenant)
        for path, body in estate.enrolments(routers):
            await api.create(path, body)
        for router in routers:
            await api.allow_endpoints(router.name)
        created = await api.create("/v1/invitations", estate.INVITATION)
        invitation = joining.read(created["invitation"])
        assert invitation.cluster_key is not None, "a cluster has one since its founding"
        invited = replace(routers[0], key=invitation.private_keys()[0])
        hosts = [
            Host(identity, self._netns, servers, invitation.cluster_key)
            for identity in (invited, *routers)
        ]
        self._clients += [stack.enter_context(closing(host)) for host in hosts]
        return hosts

    async def _send_requests(self, api: Portal) -> None:
        while True:
            for attack in requests.ATTACKS:
                pause_s = attack.copies / requests.COPIES / self._rate
                await asyncio.gather(
                    self._retry_until_served(api, attack), self._pace.sleep(pause_s)
                )
            self._victim = self._rng.choice(self._lab.server_names)

    async def _retry_until_served(self, api: Portal, attack: RequestAttack) -> None:
        """Retry a burst of requests until a server has processed it; later attacks depend on it."""
        target = attack.target.replace(LAST_INVITATION, self._last_invitation)
        body = json.dumps(attack.body()) if attack.body else None
        while True:
            begun = now()
            answers = await asyncio.gather(
                *(api.ask(self._victim, attack.method, target, body) for _ in range(attack.copies))
            )
            served = [answer for answer in answers if answer.status in attack.expected]
            statuses = Counter(answer.status for answer in answers)
            error = "" if served else str(answers[0])
            self._record(Volley(attack=attack.name, at=begun, statuses=statuses, error=error))
            if served and attack.route == "POST /v1/invitations":
                self._last_invitation = json.loads(served[0].body)["id"]
            if served or not statuses.keys() & TRY_AGAIN:
                return
            if statuses.keys() & UNAVAILABLE:
                self._victim = self._rng.choice(self._lab.server_names)
            await asyncio.sleep(RETRY_S)

    async def _send_messages(self, invited: Host, routers: Sequence[Host]) -> None:
        for attack in itertools.cycle(messages.ATTACKS):
            begun = now()
            hosts = [invited] if attack.way is Way.INVITATION else routers
            for host in hosts:
                host.send(attack, self._victim)
            await self._pace.sleep(1 / MESSAGE_VOLLEYS / self._rate)
            received = {kind for host in hosts for kind in host.take_received_kinds()}
            error = "" if (attack.answer or TYPE_MAP_REPLY) in received else "no answer"
            self._record(Volley(attack=attack.name, at=begun, error=error))
