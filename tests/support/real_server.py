"""The real responder and state machine as the map server of ``core_net``, in simulated time."""

import random
from collections.abc import Iterable
from ipaddress import IPv6Address

from msgspec.structs import replace

from support import founded
from support.core_net import SERVER, Host, Net, key_of
from wgmap.lisp.messages import LISP_PORT
from wgmap_cluster.interfaces.outer import ControlTunnels
from wgmap_cluster.responder.actions import Action, Again, AwaitDump, Send
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.service import Service
from wgmap_cluster.state.commands import Command, Done, Enrol, Refused, Revoke, SetPeer
from wgmap_cluster.stream.messages import Barrier, BarrierDone, Ended, Frame, Lease, Propose

SERVER_KEY = bytes(key_of(99).public)  # as ``Host`` expects it
TICK_S = 0.05
UNDERLAY = founded.prefix("192.0.2.0/24")  # peers may register any address in it


class RealServer:
    """One map server with a lease that never ends. Peer number N is called ``aN``."""

    def __init__(self, net: Net) -> None:
        self._net = net
        self._driver = founded.Driver(founded=False)
        itself = replace(founded.server(1), control_key=SERVER_KEY, control_address=SERVER.packed)
        self._driver.done(replace(founded.bootstrap(), servers=(itself,)))
        self.state = self._driver.machine.state
        net.to_server = self.datagram
        self.restart()
        self._tick()

    def restart(self) -> None:
        """Replace the responder by a new one, which has no subscriptions."""
        now = self._net.now
        index = self._driver.machine.index
        rows = tuple(row for table in self._driver.machine.copies() for row in table)
        rng = random.Random(self._net.rng.getrandbits(64))
        self.service = Service(Settings(SERVER), rng, ControlTunnels(None))
        self.service.attached(now)
        self.service.feed(Frame(index, rows, begins=True), now)
        self.service.feed(Frame(index, ends=True), now)
        self.service.feed(Lease(float("inf")), now)
        self.service.announce()

    def enrol(self, number: int, *prefixes: str) -> IPv6Address:
        """Enrol a peer, and return its control address."""
        peer = replace(founded.new(f"a{number}", number, *prefixes), allowed_endpoints=(UNDERLAY,))
        assert isinstance(self.apply(Enrol((peer,), founded.ORIGIN)), Done)
        return IPv6Address(founded.address_of(founded.key(number)))

    def host(self, number: int) -> Host:
        """Enrol 10.66.N.1, and start a host with an agent for it."""
        return Host(self._net, number, control=self.enrol(number, f"10.66.{number}.1/32"))

    def set_prefixes(self, number: int, *prefixes: str) -> Done | Refused:
        packed = tuple(map(founded.prefix, prefixes))
        return self.apply(SetPeer(f"a{number}", founded.ORIGIN, prefixes=packed))

    def revoke(self, number: int) -> None:
        assert isinstance(self.apply(Revoke(f"a{number}", founded.ORIGIN)), Done)

    def apply(self, command: Command) -> Done | Refused:
        """Commit a command, and pass its changes to the responder."""
        result = self._driver.apply(command)
        frame = Frame(self._driver.machine.index, tuple(self._driver.changed()))
        self._execute(self.service.feed(frame, self._net.now))
        return result

    def datagram(self, source: IPv6Address, data: bytes) -> None:
        """Receive a datagram through the control tunnel of a peer."""
        sender = str(source), LISP_PORT
        if self.service.admits(data, sender, self._net.now):
            self._execute(self.service.serve(data, sender, self._net.now))

    def _tick(self) -> None:
        self._execute(self.service.tick(self._net.now))
        while self.service.is_notifying(self._net.now):
            self._execute(self.service.tick(self._net.now))
        self._net.after(TICK_S, self._tick)

    def _execute(self, actions: Iterable[Action]) -> None:
        now = self._net.now
        for action in list(actions):
            if isinstance(action, Send):
                self._send(action)
            elif isinstance(action, Again):
                self._execute(self.service.serve(action.data, action.source, now, action.until))
            elif isinstance(action, AwaitDump):
                self._execute([Again(action.data, action.source, now + 1.0)])
            elif isinstance(action, Barrier):
                self._execute(self.service.feed(BarrierDone(action.number, ok=True), now))
            elif isinstance(action, Propose):
                applied = isinstance(self.apply(action.command), Done)
                self._execute(self.service.feed(Ended(action.number, applied), now))

    def _send(self, send: Send) -> None:
        if host := self._net.hosts.get(IPv6Address(send.destination[0])):
            self._net.after(self._net.delay + 30e-6, host.event, "datagram", SERVER, send.datagram)
