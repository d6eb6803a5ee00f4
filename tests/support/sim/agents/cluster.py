"""The map servers of a lab: the real responder on each, and the real state machine behind all.

Only the replication is a model. There is one log, and every responder gets a change at once.
"""

import random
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
from wgmap.lisp import codec
from wgmap.lisp.messages import LISP_PORT
from wgmap.lisp.sync_token import CLONED, OF_REGISTRATION, SYNC_TOKEN_BYTES, SyncToken
from wgmap.protocol.devices import GATEWAY_PORT
from wgmap.protocol.dns import DNS_PORT
from wgmap_cluster.replica.presence import HeardPeers
from wgmap_cluster.responder.actions import Action, Requeue, Send
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.outbox import XTR_ID_BIT
from wgmap_cluster.responder.service import Service
from wgmap_cluster.state.commands import Command, Done, Refused
from wgmap_cluster.stream.messages import (
    Barrier,
    BarrierDone,
    Frame,
    Lease,
    Propose,
    ProposeResult,
    ResponderNote,
    Source,
    ToFollower,
)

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


class Responder(ServerHost):
    """A map server with the real responder.

    Attributes:
        rewrite: An attacker's change of each LISP message, given the recipient's control address.
    """

    def __init__(
        self, network: Network, number: int, log: Log, *, is_relay: bool, generation: int = 0
    ) -> None:
        """``is_relay`` says whether its answers name its relay."""
        super().__init__(network, number, generation=generation)
        self._log = log
        relay = self.info.control_key if is_relay else None
        self._settings = Settings(self.info.control_address, relay=relay)
        self._timer = Timer(self.world, self._on_timer)
        self.heard = HeardPeers()
        self.is_cut_off = False
        self.restart()

    # What can happen to a server

    def restart(self) -> None:
        """Replace the process by a new one, which has a lease and no subscriptions."""
        machine = self._log.driver.machine
        rows = tuple(row for table in machine.copies() for row in table)
        rng = random.Random(self.world.rng.getrandbits(64))
        self.rewrite: Callable[[IPv6Address, bytes], bytes] | None = None
        self.service = Service(self._settings, rng, None)
        self.service.on_replica_attached(self.world.now)
        self.on_replica_message(Frame(machine.index, rows, begins=True))
        self.on_replica_message(Frame(machine.index, ends=True))
        self.service.announce()
        self.set_lease(inf)

    def set_lease(self, until: float) -> None:
        self.on_replica_message(Lease(until))

    def cut_off(self) -> None:
        """Partition the server from the other servers. Agents still reach it."""
        self.is_cut_off = True
        self.set_lease(0.0)

    def lose_subscriptions(self) -> None:
        lose_subscriptions(self.service)

    # Inputs

    def on_lisp(self, agent: IPv6Address, message: bytes) -> None:
        self._serve(message, (str(agent), LISP_PORT))

    def on_gateway_message(self, member: IPv6Address, message: bytes, /) -> None:
        self._serve(message, (str(member), GATEWAY_PORT))

    def on_dns(self, agent: IPv6Address, query: bytes, /) -> None:
        names = self.service.names
        if not names.admit(query, str(agent), self.world.now):
            return
        answer = names.answer(query, str(agent), self.world.now)
        self._execute(answer.actions)
        if response := answer.response:
            payload = Payload(self.info.control_address, agent, response, "address", DNS_PORT)
            self.wireguard.send(payload)

    def _serve(self, message: bytes, sender: Source) -> None:
        if self.service.admit(message, sender, self.world.now):
            self._execute(self.service.serve(message, sender, self.world.now))

    def on_replica_message(self, message: ToFollower) -> None:
        self._execute(self.service.on_replica_message(message, self.world.now))

    def answer_search(self, query: bytes, source: IPAddress, /) -> bytes | None:
        return self.service.searches.answer(query, source, self.world.now)

    def _on_timer(self) -> None:
        self._execute(self.service.tick(self.world.now))

    def _reassemble(self, agent: IPv6Address, datagram: bytes) -> bytes | None:
        return self.service.reassemble(datagram, (str(agent), LISP_PORT))

    # Outputs

    def _split(self, agent: IPv6Address, message: bytes, /) -> list[bytes]:
        return self.service.split(Send((str(agent), LISP_PORT), message))

    @property
    def _has_quorum(self) -> bool:
        return self._log.has_quorum and not self.is_cut_off

    def _execute(self, actions: Iterable[Action]) -> None:
        now = self.world.now
        for action in list(actions):
            if isinstance(action, Send):
                self._send(action)
            elif isinstance(action, Requeue):
                self._execute(self.service.serve(action.data, action.source, now, action.deadline))
            elif isinstance(action, ResponderNote):
                self.heard.add(action.heard, now)
            elif isinstance(action, Barrier):
                self.on_replica_message(BarrierDone(action.number, ok=self._has_quorum))
            elif isinstance(action, Propose):
                replication_s = 2 * self.network.delay_s if len(self._log.responders) > 1 else 0.0
                self.world.after(replication_s + COMMIT_S, self._commit, self.service, action)
        self._timer.set(self.service.next_tick(now))

    def _send(self, send: Send) -> None:
        agent = IPv6Address(send.destination[0])
        if send.destination[1] != GATEWAY_PORT:
            message = self.rewrite(agent, send.datagram) if self.rewrite else send.datagram
            self.send_lisp(agent, _label(message), message)
            return
        for datagram in self.service.split(send):
            payload = Payload(self.info.control_address, agent, datagram, "gateway", GATEWAY_PORT)
            self.wireguard.send(payload)

    def _commit(self, proposer: Service, proposal: Propose) -> None:
        is_applied = self._has_quorum and isinstance(self._log.apply(proposal.command), Done)
        if proposer is self.service:  # Otherwise the responder has restarted meanwhile.
            self.on_replica_message(ProposeResult(proposal.number, is_applied))


def _label(message: bytes) -> str:
    """Return the suffix of ``Datagram.kind`` that names a LISP message's type."""
    message_type = message[0] >> 4
    if message_type == codec.TYPE_MAP_NOTIFY and message[0] & XTR_ID_BIT:
        token = SyncToken.decode(message[-SYNC_TOKEN_BYTES:])
        if token.since in {OF_REGISTRATION, CLONED}:
            return "notify"
    return LISP_LABELS[message_type]
