"""The map servers of a lab: real responders on each, and the real state machine behind all.

Only the replication is a model. There is one log, and every responder gets a change at once.
"""

import random
from collections import Counter
from collections.abc import Callable, Iterable
from ipaddress import IPv6Address
from math import inf

from support.builders.state_machine import Driver
from support.builders.tables import lose_subscriptions
from support.sim.agents.network import Network
from support.sim.agents.server import ServerHost
from support.sim.agents.wireguard import Payload
from support.sim.agents.world import Timer
from wgmap.addresses import IPAddress
from wgmap.identifiers import TenantId
from wgmap.lisp import codec
from wgmap.lisp.messages import LISP_PORT
from wgmap.lisp.sync_token import CLONED, OF_REGISTRATION, SYNC_TOKEN_BYTES, SyncToken
from wgmap.protocol import checks
from wgmap.protocol.devices import GATEWAY_PORT
from wgmap.protocol.dns import DNS_PORT
from wgmap_cluster.replica.hearing import Reporter
from wgmap_cluster.responder.actions import Action, Requeue, Send
from wgmap_cluster.responder.handover import Datagram, HandoverQueue
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.outbox import XTR_ID_BIT
from wgmap_cluster.responder.service import Service
from wgmap_cluster.responder.shares import unscaled
from wgmap_cluster.state.commands import Command, Done, Refused
from wgmap_cluster.state.peer_set import PeerSet
from wgmap_cluster.stream.messages import (
    Barrier,
    BarrierDone,
    Frame,
    Lease,
    Propose,
    ProposeResult,
    ResponderNote,
    ToFollower,
    ToReplica,
)
from wgmap_cluster.stream.shards import Shard, all_shards

COMMIT_S = 0.001  # of a responder's proposal, in addition to a round trip between the servers
LISP_LABELS = {2: "reply", 4: "push", 15: "standing"}  # by message type


class Log:
    """The state machine, and the responders that follow it."""

    def __init__(self) -> None:
        self.driver = Driver(founded=False)
        self.responders: list[Responder] = []
        self.has_quorum = True

    def apply(self, command: Command) -> Done | Refused:
        """Commit a command at once, and publish its changes."""
        result = self.driver.apply(command)
        self.publish(Frame(self.driver.machine.index, tuple(self.driver.changed())))
        return result

    def publish(self, frame: Frame) -> None:
        """Pass changed rows to the responders that are not cut off."""
        for responder in self.responders:
            if not responder.is_cut_off:
                responder.on_replica_message(frame)


class Process:
    """One responder process of a map server: the real service, with its timer.

    Attributes:
        inbox: The datagrams that the first responder has handed over, and this one has not read.
        is_frozen: Whether it reads nothing, neither datagrams nor the change stream.
        held: While this is a list, it gets the change stream in place of the service.
    """

    def __init__(self, server: "Responder", settings: Settings, seed: int) -> None:
        self._server = server
        self._world = server.world
        self.service = Service(settings, random.Random(seed), None)
        self.inbox = HandoverQueue(Counter(), unscaled)
        self.is_frozen = False
        self.held: list[ToFollower] | None = None
        self._timer = Timer(self._world, self._on_timer)

    def lag(self) -> None:
        """Stop reading the change stream until ``resume``, but go on answering."""
        if self.held is None:
            self.held = []

    def freeze(self) -> None:
        """Stop all work until ``resume``."""
        self.lag()
        self.is_frozen = True

    def resume(self) -> None:
        held = self.held or []
        self.held = None
        self.is_frozen = False
        for message in held:
            self.on_replica_message(message)
        self.read()
        self._on_timer()

    def read(self) -> None:
        """Serve the datagrams in the inbox."""
        while self.inbox and not self.is_frozen:
            for data, source, is_dns in self.inbox.take_batch():
                if is_dns:
                    self._answer_query(data, source[0])
                elif self.service.admit(data, source, self._world.now):
                    self._execute(self.service.serve(data, source, self._world.now))

    def on_replica_message(self, message: ToFollower) -> None:
        if self.held is None:
            self._execute(self.service.on_replica_message(message, self._world.now))
        else:
            self.held.append(message)

    def _answer_query(self, query: bytes, agent: str) -> None:
        names = self.service.names
        if not names.admit(query, agent, self._world.now):
            return
        answer = names.answer(query, agent, self._world.now)
        self._execute(answer.actions)
        if answer.response:
            self._server.send_dns(IPv6Address(agent), answer.response)

    def _on_timer(self) -> None:
        if not self.is_frozen:
            self._execute(self.service.tick(self._world.now))

    def _execute(self, actions: Iterable[Action]) -> None:
        now = self._world.now
        for action in list(actions):
            if isinstance(action, Send):
                self._server.send_action(self.service, action)
            elif isinstance(action, Requeue):
                self._execute(self.service.serve(action.data, action.source, now, action.deadline))
            else:
                self._server.on_request(self, action)
        self._timer.set(self.service.next_tick(now))


class Responder(ServerHost):
    """A map server with real responders.

    Attributes:
        processes: Its responders, in the order of their shards.
        rewrite: An attacker's change of each LISP message, given the recipient's control address.
    """

    def __init__(
        self,
        network: Network,
        number: int,
        log: Log,
        *,
        is_relay: bool,
        generation: int = 0,
        responders: int = 1,
    ) -> None:
        """``is_relay`` says whether its answers name its relay."""
        super().__init__(network, number, generation=generation)
        self._log = log
        self._relay = self.info.control_key if is_relay else None
        self.reporter = Reporter(
            self.world.now, Settings(self.info.control_address).offline_after_s
        )
        self.is_cut_off = False
        self.processes: list[Process] = []
        self.restart(responders)

    @property
    def service(self) -> Service:
        """The first responder, which has the default tenant."""
        return self.processes[0].service

    # What can happen to a server

    def restart(self, responders: int | None = None) -> None:
        """Replace all responders by new ones, and perhaps change their number."""
        shards = all_shards(responders or len(self.processes))
        seed = self.world.rng.getrandbits(64)
        self.rewrite: Callable[[IPv6Address, bytes], bytes] | None = None
        for process in self.processes:
            process.freeze()
        self.processes = [self._create(shard, seed + shard.number) for shard in shards]
        for process in self.processes:
            self._start(process)

    def restart_responder(self, number: int) -> None:
        """Replace one responder. The datagrams that were handed over to it wait for the new one."""
        old = self.processes[number]
        old.freeze()
        new = self._create(old.service.consumer.shard, self.world.rng.getrandbits(64))
        new.inbox = old.inbox
        self.processes[number] = new
        self._start(new)
        new.read()

    def _create(self, shard: Shard, seed: int) -> Process:
        settings = Settings(self.info.control_address, relay=self._relay, shard=shard)
        return Process(self, settings, seed)

    def _start(self, process: Process) -> None:
        """Give a new responder the tables and a lease. It has no subscriptions."""
        process.service.on_replica_attached(self.world.now)
        self.send_snapshot(process)
        process.service.announce()
        process.on_replica_message(Lease(inf))

    def send_snapshot(self, process: Process) -> None:
        """Replace a responder's tables by the current ones."""
        machine = self._log.driver.machine
        rows = tuple(row for table in machine.copies() for row in table)
        process.on_replica_message(Frame(machine.index, rows, begins=True))
        process.on_replica_message(Frame(machine.index, ends=True))

    def set_lease(self, until: float) -> None:
        self.on_replica_message(Lease(until))

    def cut_off(self) -> None:
        """Partition the server from the other servers. Agents still reach it."""
        self.is_cut_off = True
        self.set_lease(0.0)

    def lose_subscriptions(self) -> None:
        for process in self.processes:
            lose_subscriptions(process.service)

    # Inputs

    def on_lisp(self, agent: IPv6Address, message: bytes) -> None:
        self._hand_over((message, (str(agent), LISP_PORT), False))

    def on_gateway_message(self, member: IPv6Address, message: bytes, /) -> None:
        self._hand_over((message, (str(member), GATEWAY_PORT), False))

    def on_dns(self, agent: IPv6Address, query: bytes, /) -> None:
        self._hand_over((query, (str(agent), DNS_PORT), True))

    def on_replica_message(self, message: ToFollower) -> None:
        for process in self.processes:
            process.on_replica_message(message)

    def answer_search(self, query: bytes, source: IPAddress, /) -> bytes | None:
        return self.service.searches.answer(query, source, self.world.now)

    def _hand_over(self, datagram: Datagram) -> None:
        tenant, process = self._route(datagram[1][0])
        process.inbox.add(tenant, datagram)
        process.read()

    def _route(self, address: str) -> tuple[TenantId, Process]:
        """Return a sender's tenant and responder, by the tables of the first responder."""
        tenant = self.service.tenant_at(address)
        return tenant, self.processes[tenant % len(self.processes)]

    def _reassemble(self, agent: IPv6Address, datagram: bytes) -> bytes | None:
        _, process = self._route(str(agent))
        return process.service.reassemble(datagram, (str(agent), LISP_PORT))

    # Outputs

    def _split(self, agent: IPv6Address, message: bytes, /) -> list[bytes]:
        _, process = self._route(str(agent))
        return process.service.split(Send((str(agent), LISP_PORT), message))

    @property
    def _has_quorum(self) -> bool:
        return self._log.has_quorum and not self.is_cut_off

    def on_request(self, process: Process, request: ToReplica) -> None:
        """Handle a responder's message in place of the replica."""
        if isinstance(request, ResponderNote):
            self.reporter.on_messages(self.world.now, PeerSet(request.heard), self.world.now)
        elif isinstance(request, Barrier):
            process.on_replica_message(BarrierDone(request.number, ok=self._has_quorum))
        elif isinstance(request, Propose):
            replication_s = 2 * self.network.delay_s if len(self._log.responders) > 1 else 0.0
            self.world.after(replication_s + COMMIT_S, self._commit, process, request)

    def send_dns(self, agent: IPv6Address, response: bytes) -> None:
        payload = Payload(self.info.control_address, agent, response, "address", DNS_PORT)
        self.wireguard.send(payload)

    def send_action(self, service: Service, send: Send) -> None:
        agent = IPv6Address(send.destination[0])
        if send.destination[1] != GATEWAY_PORT:
            message = self.rewrite(agent, send.datagram) if self.rewrite else send.datagram
            self.send_lisp(agent, _label(message), message)
            return
        for datagram in service.split(send):
            payload = Payload(self.info.control_address, agent, datagram, "gateway", GATEWAY_PORT)
            self.wireguard.send(payload)

    def _commit(self, proposer: Process, proposal: Propose) -> None:
        is_applied = self._has_quorum and isinstance(self._log.apply(proposal.command), Done)
        proposer.on_replica_message(ProposeResult(proposal.number, is_applied))


def _label(message: bytes) -> str:
    """Return the suffix of ``Datagram.kind`` that names a LISP message's type."""
    message_type = message[0] >> 4
    if message_type == codec.TYPE_MAP_NOTIFY and message[0] & XTR_ID_BIT:
        token = SyncToken.decode(message[-SYNC_TOKEN_BYTES:])
        if token.since in {OF_REGISTRATION, CLONED}:
            return "notify"
    return "stamps" if message.startswith(checks.MESSAGE) else LISP_LABELS[message_type]
