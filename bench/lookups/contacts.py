"""A responder's processor time for a first contact, in a small and in a large fleet.

Two responders with their usual limits take turns, on loopback and without WireGuard. A contact is
a lookup, its reply, the destination's notification and its acknowledgement. Contacts come singly,
which is the most expensive case: the responder wakes up for each datagram. ``bench.sizing`` uses
the result.
"""

import random
import select
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from ipaddress import IPv4Address

from bench.hostile import processes, wait_until_ready
from bench.lookups import tables
from bench.runner import Run
from bench.samples import Sample
from bench.support import fake_replica
from bench.support.processes import forked
from bench.support.usage import Meter
from wgmap.addresses import host_prefix
from wgmap.lisp import codec
from wgmap.lisp.messages import BEGINS, LISP_PORT, NOTIFIES, Eid, MapRequest, RequestRecord
from wgmap.lisp.sync_token import SYNC_TOKEN_BYTES, UNKNOWN, SyncToken
from wgmap.net.udp import open_socket
from wgmap_chaos.workloads.lisp import NONCE
from wgmap_cluster.state.state import State

SERVERS = ("127.0.0.4", "127.0.0.5")
PAUSE_S = 0.003  # Each of three servers with 100,000 agents has about this long between contacts.
SILENCE_S = 2.0
TIMEOUT_S = 10.0


class Fleet:
    """All peers of one responder. They share a socket, and acknowledge notifications at once."""

    def __init__(self, udp: socket.socket, server: str, size: int) -> None:
        self._udp = udp
        self._server = server
        self._size = size
        self._rng = random.Random(size)
        self._token = SyncToken(UNKNOWN, 0)

    def await_announcements(self) -> None:
        """Wait until a new responder has announced itself to all peers, and take its sync token."""
        while select.select([self._udp], [], [], SILENCE_S)[0]:
            announcement = self._receive()
            self._token = SyncToken.decode(announcement[-SYNC_TOKEN_BYTES:])

    def contact(self) -> int:
        """Make a contact between two random peers, and return the number of notifications.

        Raises TimeoutError unless both the reply and the notification arrive.
        """
        source, destination = self._rng.sample(range(self._size), 2)
        nonce = self._send_lookup(source, destination)
        missing_types = {codec.TYPE_MAP_REPLY, codec.TYPE_MAP_NOTIFY}
        notifications = 0
        while missing_types:
            data = self._receive()
            message_type = data[0] >> 4
            if message_type == codec.TYPE_MAP_NOTIFY:
                notifications += 1
            if int.from_bytes(data[NONCE]) == nonce:
                missing_types.discard(message_type)
        return notifications

    def _receive(self) -> bytes:
        """Return the next message to any peer, and acknowledge it if it is a notification."""
        data, recipient = processes.receive_at(self._udp)
        if data[0] >> 4 == codec.TYPE_MAP_NOTIFY:
            processes.send_from(self._udp, recipient, codec.acknowledgement(data), self._server)
        return data

    def _send_lookup(self, source: int, destination: int) -> int:
        """Send the Map-Request that begins a contact, and return its nonce."""
        nonce = NOTIFIES | BEGINS | self._rng.getrandbits(56)
        address = tables.FIRST_CONTROL_ADDRESS + source
        record = RequestRecord(Eid(host_prefix(tables.FIRST_EID + destination)))
        request = MapRequest(nonce, (address,), (record,), xtr=self._token.xtr())
        processes.send_from(self._udp, address.packed, codec.encode(request), self._server)
        return nonce


def measure(run: Run) -> Iterator[Sample]:
    """Let both fleets make contacts in turns, so that the machine treats them alike."""
    sizes = run.size((1000, 100_000), short=(10, 20))
    contacts = run.size(1000, short=10)
    with run.private_network(), ExitStack() as stack:
        udp = stack.enter_context(open_socket(IPv4Address(0), LISP_PORT))
        udp.settimeout(TIMEOUT_S)
        udp.setsockopt(socket.IPPROTO_IP, processes.IP_PKTINFO, 1)
        fleets = {}
        pids = {}
        for server, size in zip(SERVERS, sizes, strict=True):
            case = f"{size:,} peers"
            directory = stack.enter_context(run.directory())
            pids[case] = [stack.enter_context(forked(processes.run_responder, server, directory))]
            rows = tables.rows(size, with_keys=True)
            stack.enter_context(forked(fake_replica.serve, directory, rows, State()))
            wait_until_ready(server)
            fleets[case] = Fleet(udp, server, size)
            fleets[case].await_announcements()
        for _ in range(run.size(5, short=1)):
            for case, fleet in fleets.items():
                meter = Meter(pids)
                notifications = 0
                for _ in range(contacts):
                    notifications += fleet.contact()
                    time.sleep(PAUSE_S)
                yield Sample(case, "processor time", 1e6 * meter.cpu_s(case) / contacts, "µs")
                yield Sample(case, "notifications", notifications / contacts, "per contact")
