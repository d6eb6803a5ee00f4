"""The agents of ordinary hosts behind one pair of sockets, and a responder for them, on loopback.

Start with ``network``, and then ``start_responder``. There is no WireGuard: a host's control
address is the source of its datagrams, and its NAT's address the source of its probes.
"""

import os
import random
import select
import signal
import socket
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from bench.lookups import hosts, responder
from bench.lookups.hosts import Host
from bench.runner import ROOT, Run
from bench.support import fake_replica, previous_release
from bench.support.peers import derive_key
from bench.support.processes import forked, spawned
from wgmap.addresses import IPNetwork, host_prefix
from wgmap.clock import now
from wgmap.lisp import codec
from wgmap.lisp.codec import NONCE
from wgmap.lisp.messages import BEGINS, LISP_PORT, NOTIFIES
from wgmap.lisp.records import STAMP_BYTES
from wgmap.lisp.sync_token import OF_REGISTRATION, SYNC_TOKEN_BYTES, UNKNOWN, SyncToken
from wgmap.protocol import checks, nat_probe, parts
from wgmap.wg.keys import PublicKey
from wgmap_chaos.crowd.shared_socket import IPV6_FREEBIND, RECEIVE_BUFFER_BYTES, SO_RCVBUFFORCE
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.topology import CONTROL_PREFIX
from wgmap_cluster.responder.outbox import XTR_ID_BIT
from wgmap_cluster.state.state import State

FIRST_PORT = 14342
PROBE_PORT_OFFSET = 100  # from a responder's LISP port
SERVER_KEY = PublicKey(derive_key("server 1"))
READY_S = 900.0  # for the tables of a million hosts
SILENCE_S = 1.0
TIMEOUT_S = 10.0
BATCH = 32  # The previous release must serve so many contacts before it repeats a notification.
RENEWING_CHECKS = 1 / 3  # An agent's registration is due again after three checks.
IP_PKTINFO = 8  # ip(7)
_RECORD_COUNT = 3  # the offset in a Map-Notify (RFC 9301, section 5.7)
_PROBE_KEY = nat_probe.mac_key(SERVER_KEY)
_NO_TOKEN = SyncToken(UNKNOWN, 0)


class Sockets(NamedTuple):
    """The sockets of all agents."""

    lisp: socket.socket
    probes: socket.socket


class Request(NamedTuple):
    """A message to a responder, which is complete when its sender gets one answer."""

    sender: bytes  # the packed control address, or for a NAT probe the packed public address
    data: bytes
    notified: bytes = b""  # the address of a host whose notification is awaited too


class Fleet:
    """All agents of one server. ``datagrams`` counts those in both directions.

    With the ``pid`` of its responder, that is paused while a batch is sent. So it reads the batch
    at once, however the processes are scheduled.
    """

    def __init__(self, sockets: Sockets, port: int, size: int, pid: int | None = None) -> None:
        self.size = size
        self.datagrams = 0
        self._sockets = sockets
        self._port = port
        self._pid = pid
        self._rng = random.Random(size)
        self._reassembly = parts.Reassembly()
        self._tokens: dict[bytes, SyncToken] = {}  # by control address

    def token(self, host: Host) -> SyncToken:
        """Return the sync token that a host's agent sends."""
        return self._tokens.get(host.control_address.packed, _NO_TOKEN)

    # ------------------------------------------------------------------------------ requests

    def contact(self, host: Host, distance: int = hosts.STRANGER) -> Request:
        """Return a host's lookup of a stranger, which the responder notifies."""
        stranger = host.neighbour(distance)
        request = self._lookup(host, stranger.prefixes[0], NOTIFIES | BEGINS)
        return request._replace(notified=stranger.control_address.packed)

    def lookup(self, host: Host, distance: int = hosts.STRANGER - 1) -> Request:
        """Return a host's lookup of another, which is not notified."""
        return self._lookup(host, host.neighbour(distance).prefixes[0])

    def sign_of_life(self, host: Host) -> Request:
        """Return the liveness probe of ``Servers.ping``: a lookup of the server's own record."""
        return self._lookup(host, host_prefix(CONTROL_PREFIX[1]))

    def first_check(self, host: Host) -> Request:
        """Return a host's check of 20 peers."""
        return self._check(host, nearest=1)

    def check(self, host: Host) -> Request:
        """Return a host's next check, in which two peers have replaced two of the first."""
        return self._check(host, nearest=2)

    def probe(self, host: Host) -> Request:
        """Return a host's NAT probe that wants an answer."""
        data = nat_probe.probe(_PROBE_KEY, self._rng.randbytes(nat_probe.NONCE_BYTES))
        return Request(host.public_address.packed, data)

    def _lookup(self, host: Host, prefix: IPNetwork, flags: int = 0) -> Request:
        data = host.request(prefix, flags | self._rng.getrandbits(56), self.token(host))
        return Request(host.control_address.packed, data)

    def _check(self, host: Host, nearest: int) -> Request:
        # These hosts never registered, so their stamp is wrong. It is compared all the same.
        is_renewing = self._rng.random() < RENEWING_CHECKS
        stamp = bytes(STAMP_BYTES) if is_renewing else checks.NO_STAMP
        nonce = self._rng.getrandbits(56)
        token = self.token(host).encode()
        check = checks.Check(nonce, token, host.peer_ids(nearest), registration=stamp)
        return Request(host.control_address.packed, checks.encode(check))

    # ----------------------------------------------------------------------------- exchanges

    def settle(self) -> None:
        """Acknowledge announcements and other notifications until the responder is silent."""
        while received := self.receive(SILENCE_S):
            if is_notification(received[1]):
                self.acknowledge(*received)

    def exchange(
        self, requests: Iterable[Request], batch: int = BATCH, timeout_s: float = TIMEOUT_S
    ) -> None:
        """Send requests in batches, each after the effects of the last. Raises TimeoutError."""
        remaining = iter(requests)
        while next_batch := tuple(islice(remaining, batch)):
            self._exchange_batch(next_batch, now() + timeout_s)

    def _exchange_batch(self, requests: Sequence[Request], deadline: float) -> None:
        with self._paused():
            for request in requests:
                self.send(request.sender, request.data)
        missing_answers = len(requests)
        missing_notifications = {
            (request.notified, request.data[NONCE]) for request in requests if request.notified
        }
        unacknowledged = []
        while missing_answers > 0 or missing_notifications:
            # Repeated notifications may keep coming, so silence alone cannot end the wait.
            if (left_s := deadline - now()) <= 0 or not (received := self.receive(left_s)):
                break
            recipient, data = received
            if is_notification(data):
                missing_notifications.discard((recipient, data[NONCE]))
                if _wants_acknowledgement(data):
                    unacknowledged.append(received)
            elif data:
                missing_answers -= 1
        with self._paused() if unacknowledged else nullcontext():
            for recipient, data in unacknowledged:
                self.acknowledge(recipient, data)
        if missing_answers > 0 or missing_notifications:
            raise TimeoutError("the responder's answer or notification is missing")

    @contextmanager
    def _paused(self) -> Iterator[None]:
        if self._pid is not None:
            os.kill(self._pid, signal.SIGSTOP)
        try:
            yield
        finally:
            if self._pid is not None:
                os.kill(self._pid, signal.SIGCONT)

    def acknowledge(self, recipient: bytes, notification: bytes) -> None:
        """Acknowledge a notification, if it asks for that."""
        if not notification[_RECORD_COUNT]:  # an announcement
            token = SyncToken.decode(notification[-SYNC_TOKEN_BYTES:])
            self._tokens[recipient] = token._replace(since=0)
        if _wants_acknowledgement(notification):
            self.send(recipient, codec.acknowledgement(notification))

    def send(self, source: bytes, data: bytes) -> None:
        """Send a message from a control address, or a NAT probe from a public one."""
        if len(source) == 4:
            self.datagrams += 1
            packet_info = socket.IPPROTO_IP, IP_PKTINFO, bytes(4) + source + bytes(4)
            server = "127.0.0.1", self._port + PROBE_PORT_OFFSET
            self._sockets.probes.sendmsg([data], [packet_info], 0, server)
            return
        packet_info = socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, source + bytes(4)
        for datagram in parts.split(data):
            self.datagrams += 1
            self._sockets.lisp.sendmsg([datagram], [packet_info], 0, ("::1", self._port))

    def receive(self, timeout_s: float) -> tuple[bytes, bytes] | None:
        """Return the recipient of the next datagram, and the message that it completes, or b"".

        Returns None if no datagram comes in time.
        """
        while True:
            with suppress(BlockingIOError):
                return self._receive_lisp()
            with suppress(BlockingIOError):
                return self._receive_reflection()
            if not select.select(self._sockets, [], [], timeout_s)[0]:
                return None

    def _receive_lisp(self) -> tuple[bytes, bytes]:
        datagram, [(_, _, packet_info)], _, _ = self._sockets.lisp.recvmsg(parts.PACKET_BYTES, 64)
        self.datagrams += 1
        recipient = packet_info[:16]
        if datagram.startswith(checks.MESSAGE) and recipient not in self._tokens:
            self._tokens[recipient] = SyncToken(checks.decode_answer(datagram).incarnation, 0)
        return recipient, self._reassembly.add(datagram, recipient) or b""

    def _receive_reflection(self) -> tuple[bytes, bytes]:
        datagram, [(_, _, packet_info)], _, _ = self._sockets.probes.recvmsg(parts.PACKET_BYTES, 64)
        self.datagrams += 1
        return packet_info[8:12], datagram


def is_notification(data: bytes) -> bool:
    """Return whether a message is a Map-Notify that does not answer a registration."""
    if not data or data[0] >> 4 != codec.TYPE_MAP_NOTIFY:
        return False
    token = SyncToken.decode(data[-SYNC_TOKEN_BYTES:])
    return not (data[0] & XTR_ID_BIT and token.since == OF_REGISTRATION)


def _wants_acknowledgement(notification: bytes) -> bool:
    return not int.from_bytes(notification[:4]) & codec.NOTIFY_N


@contextmanager
def network(run: Run) -> Iterator[Sockets]:
    """Enter a namespace in which all hosts' addresses are local, and yield the agents' sockets."""
    with (
        run.private_network(),
        socket.socket(socket.AF_INET6, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as lisp,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as probes,
    ):
        shell.run(["ip", "-6", "route", "add", "local", str(CONTROL_PREFIX), "dev", "lo"])
        shell.run(["ip", "route", "add", "local", hosts.PUBLIC_ADDRESSES, "dev", "lo"])
        lisp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        lisp.setsockopt(socket.IPPROTO_IPV6, IPV6_FREEBIND, 1)
        probes.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        for sock, port in ((lisp, LISP_PORT), (probes, hosts.FIRST_PORT)):
            sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, RECEIVE_BUFFER_BYTES)
            sock.bind(("", port))
        yield Sockets(lisp, probes)


@contextmanager
def start_responder(
    run: Run, sockets: Sockets, size: int, port: int = FIRST_PORT, sources: Path = ROOT
) -> Iterator[int]:
    """Run the responder of the release in ``sources``, with a fake replica and ``size`` hosts.

    Yields its process ID when its announcements begin, which ``Fleet.settle`` ends. Raises
    TimeoutError.
    """
    with run.directory() as directory:
        command = [sys.executable, "-P", responder.__file__, directory, port]
        command += [port + PROBE_PORT_OFFSET, bytes(SERVER_KEY).hex()]
        with (
            spawned(command, env=previous_release.environment(sources)) as process,
            forked(fake_replica.serve, directory, hosts.rows(size), State()),
        ):
            if not select.select([sockets.lisp], [], [], run.size(READY_S, short=60.0))[0]:
                raise TimeoutError("the responder has not announced itself")
            yield process.pid
