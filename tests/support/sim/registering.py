"""A responder service with a state machine behind it, in virtual time and without I/O."""

import ipaddress
import random
from collections.abc import Iterable

from support.builders.state_machine import CONTROL, Driver, address_of, key
from support.builders.tables import give
from wgmap.addresses import IPAddress
from wgmap.lisp.codec import decode
from wgmap.lisp.messages import MapNotify
from wgmap_cluster.interfaces.endpoints import FRESH_DUMP_S, ControlTunnels
from wgmap_cluster.replica.publisher import RESPONDER_TABLES
from wgmap_cluster.responder.actions import Action, AwaitDump, Send
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.service import Service
from wgmap_cluster.state.commands import Command, Refused
from wgmap_cluster.state.rows import Peer, filter_rows
from wgmap_cluster.stream.messages import Cloned, Frame, Lease, Propose, ProposeResult, Source

OUTER = ipaddress.ip_address("192.0.2.11")
SETTINGS = Settings(CONTROL[0xFFFF], registers=None)


def agent(number: int = 1) -> Source:
    return str(ipaddress.ip_address(address_of(key(number)))), 4342


A1 = agent()


class Tunnels(ControlTunnels):
    """Control tunnels that all come from one address."""

    def __init__(self) -> None:
        super().__init__(None)
        self.at: IPAddress = OUTER
        self.seen_at: IPAddress | None = None  # the address in a stale device dump

    def underlay_address(self, peer: Peer, max_age_s: float) -> IPAddress | None:
        assert peer.number
        if self.seen_at is None:
            return self.at
        return self.seen_at if max_age_s > FRESH_DUMP_S else None


class Registering:
    """Applies proposals at once, or collects them in ``held`` if that is a list."""

    def __init__(self, driver: Driver | None = None, tunnels: Tunnels | None = None) -> None:
        self.driver = driver or Driver()
        self.tunnels = tunnels or Tunnels()
        self.now = 1000.0
        self.service = Service(SETTINGS, random.Random(1), self.tunnels)
        self.service.on_replica_attached(self.now)
        self.held: list[Propose] | None = None
        self.proposed: list[Propose] = []
        self.cloned: list[Cloned] = []
        self.looks = 0
        self.index = 0
        self.copy()
        self.lease(1e6)

    def copy(self) -> None:
        """Feed a snapshot of all rows to the service."""
        machine = self.driver.machine
        rows = tuple(row for piece in machine.state.walk(RESPONDER_TABLES, 1000) for row in piece)
        self.index = machine.index
        self.service.on_replica_message(Frame(self.index, rows, begins=True), self.now)
        self.service.on_replica_message(Frame(self.index, ends=True), self.now)

    def lease(self, seconds: float) -> None:
        self.service.on_replica_message(Lease(self.now + seconds), self.now)

    def counted(self, name: str) -> int:
        return self.service.counters[name]

    def follow(self) -> list[Send]:
        """Feed the new changes to the service."""
        changes = self.driver.machine.changes
        sent = list[Send]()
        while self.index < changes.index:
            change = changes.since(self.index)
            assert change is not None
            self.index = change.index
            rows = tuple(filter_rows(change.rows, RESPONDER_TABLES))
            sent += self.do(self.service.on_replica_message(Frame(self.index, rows), self.now))
        return sent

    def apply(self, command: Command) -> None:
        """Apply a command that another server proposed."""
        self.driver.apply(command)
        self.follow()

    def end(self, asked: Propose) -> list[Send]:
        """Commit a command."""
        result = self.driver.apply(asked.command)
        refused = result.reason if isinstance(result, Refused) else None
        sent = self.follow()
        ended = ProposeResult(asked.number, applied=refused is None, refused=refused)
        return sent + self.do(self.service.on_replica_message(ended, self.now))

    def do(self, actions: Iterable[Action]) -> list[Send]:
        """Execute the service's actions, and return the datagrams that it sends."""
        sent: list[Send] = []
        for action in actions:
            if isinstance(action, Send):
                sent.append(action)
            elif isinstance(action, AwaitDump):
                self.looks += 1
                self.tunnels.seen_at = None
                again = self.service.serve(action.data, action.source, self.now, self.now + 1)
                sent += self.do(again)
            elif isinstance(action, Cloned):
                self.cloned.append(action)
            elif isinstance(action, Propose):
                self.proposed.append(action)
                if self.held is None:
                    sent += self.end(self.proposed[-1])
                else:
                    self.held.append(self.proposed[-1])
        return sent

    def send(self, datagram: bytes, source: Source = A1) -> list[bytes]:
        """Send a registration, and return the answers to its sender."""
        sent = self.do(give(self.service, datagram, source, self.now))
        return [each.datagram for each in sent if each.destination == source]

    def register(self, datagram: bytes, source: Source = A1) -> MapNotify:
        """Send a registration, and return its only answer."""
        (answer,) = self.send(datagram, source)
        notify = decode(answer)
        assert isinstance(notify, MapNotify)
        return notify

    def tick(self, seconds: float) -> list[Send]:
        self.now += seconds
        return self.do(self.service.tick(self.now))
