"""A responder service with a state machine behind it, in virtual time and without I/O."""

import ipaddress
import random
import secrets
from collections.abc import Iterable
from dataclasses import replace
from math import inf

from support.builders.state_machine import CONTROL, Driver, address_of, key
from support.builders.tables import give
from wgmap.addresses import Endpoint
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import MapNotify, MapRegister
from wgmap.protocol import nat_probe
from wgmap.protocol.nat_probe import Proof
from wgmap_chaos.workloads.lisp import as_authentication
from wgmap_cluster.replica.publisher import RESPONDER_TABLES
from wgmap_cluster.responder.actions import Action, Requeue, Send
from wgmap_cluster.responder.cookies import Cookies
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.service import Service
from wgmap_cluster.state.commands import Command, Refused
from wgmap_cluster.state.rows import filter_rows
from wgmap_cluster.stream.messages import (
    Barrier,
    BarrierDone,
    Cloned,
    Frame,
    Lease,
    Propose,
    ProposeResult,
    Source,
)

OUTER = ipaddress.ip_address("192.0.2.11")
HOME = Endpoint(OUTER, 51820)
SETTINGS = Settings(CONTROL[0xFFFF], registers=None)


def agent(number: int = 1) -> Source:
    return str(ipaddress.ip_address(address_of(key(number)))), 4342


A1 = agent()


def with_proofs(datagram: bytes, *proofs: Proof) -> bytes:
    """Return a Map-Register with these proofs in it."""
    message = decode(datagram)
    assert isinstance(message, MapRegister)
    return encode(replace(message, authentication=as_authentication(proofs)))


class Registering:
    """A responder under test. Its proposals commit at once, or collect in ``held`` if a list."""

    def __init__(self, driver: Driver | None = None, now: float = 1000.0) -> None:
        self.driver = driver or Driver()
        self.cookies = Cookies(secrets.token_bytes())
        self.now = now
        self.service = Service(SETTINGS, random.Random(1), self.cookies)
        self.service.on_replica_attached(self.now)
        self.held: list[Propose] | None = None
        self.proposed: list[Propose] = []
        self.cloned: list[Cloned] = []
        self.index = 0
        self.copy()
        self.lease(inf)

    def copy(self) -> None:
        """Feed a snapshot of all rows to the service."""
        machine = self.driver.machine
        rows = tuple(row for chunk in machine.state.walk(RESPONDER_TABLES, 1000) for row in chunk)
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

    def require(self, *commands: Command) -> list[Send]:
        """Apply commands that must succeed, and return the messages that they cause."""
        for command in commands:
            self.driver.done(command)
        return self.follow()

    def end(self, asked: Propose) -> list[Send]:
        """Commit a command to the state machine."""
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
            elif isinstance(action, Barrier):
                done = BarrierDone(action.number, ok=True)
                sent += self.do(self.service.on_replica_message(done, self.now))
            elif isinstance(action, Requeue):
                data, source, deadline = action
                sent += self.do(list(self.service.serve(data, source, self.now, deadline)))
            elif isinstance(action, Cloned):
                self.cloned.append(action)
            elif isinstance(action, Propose):
                self.proposed.append(action)
                if self.held is None:
                    sent += self.end(self.proposed[-1])
                else:
                    self.held.append(self.proposed[-1])
        return sent

    def prove(self, endpoint: Endpoint = HOME, source: Source = A1) -> Proof:
        """Return the cookie that a peer gets for a NAT probe from an endpoint."""
        salt = bytes(nat_probe.SALT_BYTES)
        nonce = nat_probe.peer_nonce(ipaddress.ip_address(source[0]).packed, salt)
        return Proof(endpoint, salt, self.cookies.issue(nonce, endpoint, self.now))

    def on_datagram(self, datagram: bytes, source: Source) -> list[Send]:
        """Serve a message or a part of one, and return the messages that it causes."""
        message = self.service.reassemble(datagram, source)
        return [] if message is None else self.do(give(self.service, message, source, self.now))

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
