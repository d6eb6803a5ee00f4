"""A LISP client on an agent's control tunnel, for testing the servers' exact answers.

    with Voice(agent) as voice:
        notify = voice.register(server, voice.register_bytes(nonce))

Kill the agent first (``silenced``), or its own registrations interfere.
"""

import contextlib
import itertools
import select
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Self

from support.lab import Lab
from support.signals import kill
from support.waiting import TIMEOUT_S, wait_until
from wgmap.addresses import IPAddress, IPNetwork, host_prefix
from wgmap.clock import now
from wgmap.lisp.messages import (
    LISP_PORT,
    NOTIFIES,
    Locator,
    MapNotify,
    MapReply,
)
from wgmap.protocol import parts
from wgmap.protocol.nat_probe import PROBE_BYTES, Proof
from wgmap_chaos.lab.inventory import AgentEntry, ServerEntry
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.workloads import client_host
from wgmap_chaos.workloads.lisp import NONCE, LispClient, Notification, Probe
from wgmap_cluster.responder.answers import RELAY_PRIORITY

KEY = bytes(range(64, 96))
MAX_REGISTER_NONCE = (1 << 48) - 1
_nonces = itertools.count(NOTIFIES)


@contextmanager
def silenced(lab: Lab, name: str) -> Iterator[AgentEntry]:
    """Kill an agent's daemon for the block; its tunnels stay. Restart it afterwards.

    The restarted agent must recover from any nonces that the test has used.
    """
    agent = lab.file.agent(name)
    kill(agent.pids["agent"])
    try:
        yield agent
    finally:
        lab.start_agents(name)
    wait_until(lambda: (lab.agent_status(agent) or {}).get("registered"), f"{name} is registered")


def fresh_nonces() -> int:
    """Return a nonce above all used so far. The next 16,384 are free as well."""
    return int(now()) << 14


def own(agent: AgentEntry) -> tuple[IPNetwork, ...]:
    """Return the prefixes that a lab's agent registers."""
    return tuple(map(host_prefix, agent.eids))


class Voice:
    """A socket on the control interface of an agent."""

    def __init__(self, agent: AgentEntry) -> None:
        self._agent = agent
        self._lisp = LispClient(agent.control, _nonces, MAX_REGISTER_NONCE)
        self.key = agent.control.packed + KEY[16:]  # a data key belongs to one peer
        self._reassembly = parts.Reassembly()
        self._socket = socket_in(agent.netns, socket.AF_INET6)
        interface = agent.control_interface.encode()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface)
        self._socket.bind((str(agent.control), 0))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    # ----------------------------------------------------------------------------- registers

    def register_bytes(
        self,
        nonce: int,
        *locators: Locator,
        prefixes: Iterable[IPNetwork] = (),
        port: int = 51820,
        tenant: int = 0,
        proofs: Iterable[Proof] = (),
    ) -> bytes:
        """Encode a Map-Register. The default locator is the agent's underlay address."""
        at = locators or (Locator(self._agent.underlay[0], port, self.key),)
        where = tuple(prefixes) or own(self._agent)
        return self._lisp.register(nonce, where, at, tenant, proofs)

    def probe(self, server: ServerEntry) -> Proof | None:
        """Probe a server from a new port of the host's IPv4 address; None on timeout."""
        probe = Probe(self._agent.control)
        destination = client_host.server_endpoint(server)
        with socket_in(self._agent.netns, socket.AF_INET) as udp:
            udp.bind((str(self._agent.underlay[0]), 0))
            udp.sendto(probe.encode(destination.key), destination.endpoint)
            is_answered = select.select([udp], [], [], TIMEOUT_S)[0]
            return probe.read(udp.recv(PROBE_BYTES)) if is_answered else None

    def send(self, server: ServerEntry, message: bytes) -> None:
        """Send a message once, ignoring errors."""
        with contextlib.suppress(OSError):
            self._send_to(str(server.control), message)

    def _send_to(self, address: str, message: bytes) -> None:
        for datagram in parts.split(message, parts.PACKET_BYTES):
            self._socket.sendto(datagram, (address, LISP_PORT))

    def register(
        self, server: ServerEntry, datagram: bytes, wait_s: float = TIMEOUT_S
    ) -> MapNotify | None:
        """Repeat a Map-Register until it or a newer one is acknowledged; None on timeout."""
        nonce = int.from_bytes(datagram[NONCE])
        end = now() + wait_s
        while now() < end:
            self.send(server, datagram)
            for _, message in self.heard(min(now() + 0.4, end), server):
                if isinstance(message, MapNotify) and message.nonce >= nonce:
                    return message
        return None

    # ------------------------------------------------------------------------------- lookups

    def ask(
        self,
        server: ServerEntry,
        eid: IPAddress,
        *,
        refresh: bool = False,
        wait_s: float = 1.0,
        tenant: int = 0,
    ) -> MapReply | None:
        """Send one Map-Request and return the reply; None on timeout."""
        nonce, request = self._lisp.lookup(eid, refresh=refresh, tenant=tenant)
        self.send(server, request)
        for _, message in self.heard(now() + wait_s, server):
            if isinstance(message, MapReply) and message.nonce == nonce:
                return message
        return None

    def heard(
        self, end: float, server: ServerEntry | None = None
    ) -> Iterator[tuple[str, MapReply | MapNotify]]:
        """Yield replies until the time ``end``, from one server or all. Notifications are acked."""
        while (left := end - now()) > 0:
            if not select.select([self._socket], [], [], left)[0]:
                return
            datagram, (address, *_) = self._socket.recvfrom(65535)
            data = self._reassembly.add(datagram, address)
            if data is None:
                continue
            message = self._lisp.receive(data)
            if isinstance(message, Notification):
                self._send_to(address, message.ack)
                continue
            if server is not None and address != str(server.control):
                continue
            assert isinstance(message, MapReply | MapNotify)
            yield address, message


def ports(message: MapReply | MapNotify | None) -> set[int]:
    """Return the ports of the direct locators. Tests use them to tell registrations apart."""
    if message is None:
        return set()
    locators = (locator for record in message.records[:1] for locator in record.locators)
    return {locator.port for locator in locators if locator.priority != RELAY_PRIORITY}
