"""Real responders and the real state machine as the map servers of a lab."""

import random
from collections.abc import Iterable
from ipaddress import IPv6Address
from math import inf

from msgspec.structs import replace

from support.builders import state_machine
from support.builders.state_machine import set_peer
from support.sim.agents.host import Host
from support.sim.agents.lab import BaseLab
from support.sim.agents.server import ServerHost, server_info
from wgmap.addresses import IPAddress
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol.cluster_key import ClusterKey
from wgmap_cluster.responder.actions import Action, Requeue, Send
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.service import Service
from wgmap_cluster.state.commands import (
    Command,
    Done,
    Enrol,
    Refused,
    RemoveServer,
    RetireServer,
    Revoke,
)
from wgmap_cluster.stream.key_rotation import due_rotation
from wgmap_cluster.stream.messages import Barrier, BarrierDone, Frame, Lease, Propose, ProposeResult

TICK_S = 0.05
# By message type. Answers to registrations are pushes here.
LISP_LABELS = {2: "reply", 4: "push", 15: "standing"}
UNDERLAY = state_machine.prefix("192.0.2.0/24")  # peers may register any address in it


class Cluster(BaseLab["Responder"]):
    """Map servers that share a log in which commands commit at once. Peer N is called ``aN``."""

    def __init__(self, delay: float = 0.0, servers: int = 1, seed: int = 1) -> None:
        super().__init__(seed, delay, None)
        infos = {number: server_info(number) for number in range(1, servers + 1)}
        rows = tuple(
            replace(
                state_machine.server(number),
                control_key=bytes(info.control_key),
                control_address=info.control_address.packed,
            )
            for number, info in infos.items()
        )
        self.driver = state_machine.Driver(founded=False)
        self.driver.done(replace(state_machine.bootstrap(), servers=rows))
        self.state = self.driver.machine.state
        self.servers += [Responder(self, number) for number in infos]

    def enrol(self, number: int, *prefixes: str) -> IPv6Address:
        """Enrol a peer without a host, and return its control address."""
        peer = state_machine.new(f"a{number}", number, *prefixes)
        peer = replace(peer, spec=replace(peer.spec, allowed_endpoints=(UNDERLAY,)))
        assert isinstance(self.apply(Enrol((peer,), state_machine.ORIGIN)), Done)
        return self._control_address(number)

    def start_host(self, number: int, *subnets: str) -> Host:
        """Enrol a host, and start its agent."""
        host = self.add_host(number, f"192.0.2.{10 + number}", subnets=subnets)
        host.start()
        return host

    def _control_address(self, number: int) -> IPv6Address:
        return IPv6Address(state_machine.address_of(state_machine.key(number)))

    def _enrol(self, host: Host) -> None:
        self.enrol(host.number, *map(str, host.prefixes))

    def set_prefixes(self, number: int, *prefixes: str) -> Done | Refused:
        packed = tuple(map(state_machine.prefix, prefixes))
        return self.apply(set_peer(self.driver.machine, f"a{number}", prefixes=packed))

    def revoke(self, number: int) -> None:
        assert isinstance(self.apply(Revoke(f"a{number}", state_machine.ORIGIN)), Done)

    def rotate_key(self) -> ClusterKey:
        """Give a cluster without a usable key a new one, as the leader would, and return it."""
        command = due_rotation(self.state, ())
        assert command is not None
        assert self.apply(command) == Done(1)
        return ClusterKey(command.number, command.public)

    def remove_server(self, number: int) -> None:
        """Switch a server off and remove it. The cluster's key is not rotated yet."""
        self.servers[number - 1].die()
        self.servers[number - 1].cut_off()
        for command in (RetireServer, RemoveServer):
            assert isinstance(self.apply(command(f"ms{number}", state_machine.ORIGIN)), Done)

    def replace_server(self, number: int) -> None:
        """Remove a server, and add one with its name and addresses and a new key."""
        row = self.state.servers[f"ms{number}"]
        self.remove_server(number)
        generation = self.rotate_key().number
        new = Responder(self, number, generation)
        self.servers[number - 1] = new
        for host in self.hosts:
            new.admit(host)
        row = replace(row, control_key=bytes(new.info.control_key))
        self.state.put(row)
        self._publish(Frame(self.driver.machine.index, (row,)))

    def apply(self, command: Command) -> Done | Refused:
        """Commit a command, and pass its changes to the responders that are not cut off."""
        result = self.driver.apply(command)
        self._publish(Frame(self.driver.machine.index, tuple(self.driver.changed())))
        return result

    def _publish(self, frame: Frame) -> None:
        for responder in self.servers:
            if not responder.is_cut_off:
                responder.execute(responder.service.on_replica_message(frame, self.now))


class Responder(ServerHost):
    """A map server with the real responder."""

    def __init__(self, cluster: Cluster, number: int, generation: int = 0) -> None:
        super().__init__(cluster.network, number, generation=generation)
        self._cluster = cluster
        self.is_cut_off = False
        self.restart()
        self._tick()

    def restart(self) -> None:
        """Replace the process by a new one, which has a lease and no subscriptions."""
        now = self.world.now
        machine = self._cluster.driver.machine
        rows = tuple(row for table in machine.copies() for row in table)
        rng = random.Random(self.world.rng.getrandbits(64))
        self.service = Service(Settings(self.info.control_address), rng, None)
        self.service.on_replica_attached(now)
        self.service.on_replica_message(Frame(machine.index, rows, begins=True), now)
        self.service.on_replica_message(Frame(machine.index, ends=True), now)
        self.set_lease(inf)
        self.service.announce()

    def set_lease(self, until: float) -> None:
        self.service.on_replica_message(Lease(until), self.world.now)

    def cut_off(self) -> None:
        """Separate the server from the others. Agents still reach it."""
        self.is_cut_off = True
        self.set_lease(0.0)

    def _split(self, agent: IPv6Address, message: bytes, /) -> list[bytes]:
        return self.service.split(Send((str(agent), LISP_PORT), message))

    def _reassemble(self, agent: IPv6Address, datagram: bytes) -> bytes | None:
        return self.service.reassemble(datagram, (str(agent), LISP_PORT))

    def on_lisp(self, agent: IPv6Address, message: bytes) -> None:
        sender = str(agent), LISP_PORT
        if self.service.admit(message, sender, self.world.now):
            self.execute(self.service.serve(message, sender, self.world.now))

    def answer_search(self, query: bytes, source: IPAddress, /) -> bytes | None:
        return self.service.searches.answer(query, source, self.world.now)

    def execute(self, actions: Iterable[Action]) -> None:
        now = self.world.now
        for action in list(actions):
            if isinstance(action, Send):
                self._send(action)
            elif isinstance(action, Requeue):
                self.execute(self.service.serve(action.data, action.source, now, action.deadline))
            elif isinstance(action, Barrier):
                done = BarrierDone(action.number, ok=not self.is_cut_off)
                self.execute(self.service.on_replica_message(done, now))
            elif isinstance(action, Propose) and not self.is_cut_off:
                applied = isinstance(self._cluster.apply(action.command), Done)
                self.execute(
                    self.service.on_replica_message(ProposeResult(action.number, applied), now)
                )

    def _tick(self) -> None:
        self.execute(self.service.tick(self.world.now))
        while self.service.is_notifying(self.world.now):
            self.execute(self.service.tick(self.world.now))
        self.world.after(TICK_S, self._tick)

    def _send(self, send: Send) -> None:
        label = LISP_LABELS[send.datagram[0] >> 4]
        self.send_lisp(IPv6Address(send.destination[0]), label, send.datagram)
