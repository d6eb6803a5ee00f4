"""Real responders and the real state machine as the map servers of ``core_net``."""

import random
from collections.abc import Iterable
from ipaddress import IPv6Address
from math import inf

from msgspec.structs import replace

from support.builders import state_machine
from support.builders.state_machine import set_peer
from support.core_net import Host, Net, server_info
from wgmap.lisp.messages import LISP_PORT
from wgmap_cluster.interfaces.endpoints import ControlTunnels
from wgmap_cluster.responder.actions import Action, AwaitDump, Requeue, Send
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.service import Service
from wgmap_cluster.state.commands import Command, Done, Enrol, Refused, Revoke
from wgmap_cluster.stream.messages import Barrier, BarrierDone, Frame, Lease, Propose, ProposeResult

TICK_S = 0.05
UNDERLAY = state_machine.prefix("192.0.2.0/24")  # peers may register any address in it


class Cluster:
    """Map servers that share a log in which commands commit at once. Peer N is called ``aN``."""

    def __init__(self, net: Net, size: int = 1) -> None:
        self.net = net
        net.servers = tuple(map(server_info, range(1, size + 1)))
        rows = tuple(
            replace(
                state_machine.server(number),
                control_key=bytes(info.control_key),
                control_address=info.control_address.packed,
            )
            for number, info in enumerate(net.servers, 1)
        )
        self.driver = state_machine.Driver(founded=False)
        self.driver.done(replace(state_machine.bootstrap(), servers=rows))
        self.state = self.driver.machine.state
        self.responders = [Responder(self, info.control_address) for info in net.servers]

    def enrol(self, number: int, *prefixes: str) -> IPv6Address:
        """Enrol a peer, and return its control address."""
        peer = state_machine.new(f"a{number}", number, *prefixes)
        peer = replace(peer, spec=replace(peer.spec, allowed_endpoints=(UNDERLAY,)))
        assert isinstance(self.apply(Enrol((peer,), state_machine.ORIGIN)), Done)
        return IPv6Address(state_machine.address_of(state_machine.key(number)))

    def host(self, number: int) -> Host:
        """Enrol 10.66.N.1, and start a host with an agent for it."""
        return Host(self.net, number, control=self.enrol(number, f"10.66.{number}.1/32"))

    def set_prefixes(self, number: int, *prefixes: str) -> Done | Refused:
        packed = tuple(map(state_machine.prefix, prefixes))
        return self.apply(set_peer(self.driver.machine, f"a{number}", prefixes=packed))

    def revoke(self, number: int) -> None:
        assert isinstance(self.apply(Revoke(f"a{number}", state_machine.ORIGIN)), Done)

    def apply(self, command: Command) -> Done | Refused:
        """Commit a command, and pass its changes to the responders that are not cut off."""
        result = self.driver.apply(command)
        frame = Frame(self.driver.machine.index, tuple(self.driver.changed()))
        for responder in self.responders:
            if not responder.is_cut_off:
                responder.execute(responder.service.on_replica_message(frame, self.net.now))
        return result


class Responder:
    """The responder of one map server."""

    def __init__(self, cluster: Cluster, address: IPv6Address) -> None:
        self._cluster = cluster
        self._net = cluster.net
        self._address = address
        self._net.receivers[address] = self.receive
        self.is_cut_off = False
        self.restart()
        self._tick()

    def restart(self) -> None:
        """Replace the process by a new one, which has a lease and no subscriptions."""
        now = self._net.now
        machine = self._cluster.driver.machine
        rows = tuple(row for table in machine.copies() for row in table)
        rng = random.Random(self._net.rng.getrandbits(64))
        self.service = Service(Settings(self._address), rng, ControlTunnels(None))
        self.service.on_replica_attached(now)
        self.service.on_replica_message(Frame(machine.index, rows, begins=True), now)
        self.service.on_replica_message(Frame(machine.index, ends=True), now)
        self.set_lease(inf)
        self.service.announce()

    def set_lease(self, until: float) -> None:
        self.service.on_replica_message(Lease(until), self._net.now)

    def cut_off(self) -> None:
        """Separate the server from the others. Agents still reach it."""
        self.is_cut_off = True
        self.set_lease(0.0)

    def receive(self, source: IPv6Address, data: bytes) -> None:
        """Receive a datagram through the control tunnel of a peer."""
        sender = str(source), LISP_PORT
        if self.service.admit(data, sender, self._net.now):
            self.execute(self.service.serve(data, sender, self._net.now))

    def execute(self, actions: Iterable[Action]) -> None:
        now = self._net.now
        for action in list(actions):
            if isinstance(action, Send):
                self._send(action)
            elif isinstance(action, Requeue):
                self.execute(self.service.serve(action.data, action.source, now, action.deadline))
            elif isinstance(action, AwaitDump):
                self.execute([Requeue(action.data, action.source, now + 1.0)])
            elif isinstance(action, Barrier):
                done = BarrierDone(action.number, ok=not self.is_cut_off)
                self.execute(self.service.on_replica_message(done, now))
            elif isinstance(action, Propose) and not self.is_cut_off:
                applied = isinstance(self._cluster.apply(action.command), Done)
                self.execute(
                    self.service.on_replica_message(ProposeResult(action.number, applied), now)
                )

    def _tick(self) -> None:
        self.execute(self.service.tick(self._net.now))
        while self.service.is_notifying(self._net.now):
            self.execute(self.service.tick(self._net.now))
        self._net.after(TICK_S, self._tick)

    def _send(self, send: Send) -> None:
        if host := self._net.hosts.get(IPv6Address(send.destination[0])):
            delay_s = self._net.delay + 30e-6
            self._net.after(delay_s, host.event, "datagram", self._address, send.datagram)
