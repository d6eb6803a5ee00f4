"""The CPU time of presence in the leader's replica, with a million hosts that are all online.

The replica's own classes read synthetic dumps of the kernel's WireGuard, report, and judge, in
simulated time. Every host sends a keepalive between two readings, and its agent a message every
270 s. The other two servers report the same peers. The kernel's work for a dump is not included.
"""

import gc
import random
import struct
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import IPv6Address, IPv6Network
from itertools import cycle, islice
from pathlib import Path

import msgspec
import psutil

from bench.lookups.tables import FIRST_RLOC
from bench.runner import Run
from bench.samples import Sample
from wgmap.addresses import Endpoint, relay_address
from wgmap.identifiers import PeerNumber, TenantId
from wgmap.net import netlink
from wgmap.net.netlink import NLA_F_NESTED, attribute
from wgmap.wg import genl, packed
from wgmap.wg.keys import PublicKey
from wgmap_chaos.lab.errors import LabError
from wgmap_cluster.interfaces.control import MAX_FULL_SYNC_INTERVAL_S, PAUSE_FACTOR
from wgmap_cluster.interfaces.control_plan import ControlPlan
from wgmap_cluster.interfaces.endpoints_file import EndpointsFile
from wgmap_cluster.replica.hearing import Hearing, Reporter
from wgmap_cluster.replica.presence import PresenceJudge
from wgmap_cluster.replica.replica import MAX_READING_INTERVAL_PART
from wgmap_cluster.replica.unconfirmed import Reachability
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.peer_set import PeerSet
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Peer, Presence

HOSTS = 1_000_000
HOSTS_PER_TENANT = 5
SERVERS = 3
OFFLINE_AFTER_S = 120.0
READING_S = int(MAX_READING_INTERVAL_PART * OFFLINE_AFTER_S)
MESSAGE_INTERVAL_S = 270
WARM_UP_READINGS = 6  # These fill the judge's window, from which peers then expire.
PEERS_PER_MESSAGE = 120  # The kernel's messages have up to 32 KiB.
RESET_EVERY = 1000  # One of so many hosts is reset between two readings.
RELAY = PublicKey(bytes(range(32)))
FIRST_CONTROL_ADDRESS = IPv6Address("fd77:676d:6170::1:0")
FIRST_IPV6_RLOC = IPv6Address("2001:db8::")
IPV6_EVERY = 4  # One of so many hosts has an IPv6 endpoint.
SPEC = PeerSpec()
START_S = 1_800_000_000


def measure(run: Run) -> Iterator[Sample]:
    """Yield the cost of each part of presence, and the share of a core that all of them take."""
    hosts = run.size(HOSTS, short=300)
    case = f"{hosts:,} hosts"
    gc.disable()  # The replica freezes its objects, so no collection walks the tables.
    try:
        with run.directory() as directory:
            leader = Leader(hosts, directory / "endpoints")
            yield Sample(case, "memory", leader.fill_plan() / hosts, "B/host")
            for _ in range(WARM_UP_READINGS):
                leader.run_period()
            for _ in range(run.size(3, short=1)):
                leader.cpu_s.clear()
                leader.compare(leader.run_period())
                for part, cpu_s in leader.cpu_s.items():
                    yield Sample(case, part, 1e6 * cpu_s / hosts, "us/host")
                yield Sample(case, "load", _cores(leader.cpu_s), "cores")
    finally:
        gc.enable()


def _cores(cpu_s: dict[str, float]) -> float:
    """Return the share of a core, with as many full syncs as the replica would do."""
    sync_s = cpu_s["full sync"]
    interval_s = min(PAUSE_FACTOR * (cpu_s["reading"] + sync_s), MAX_FULL_SYNC_INTERVAL_S)
    return (sum(cpu_s.values()) - sync_s) / READING_S + sync_s / max(interval_s, READING_S)


class Leader:
    """The parts of the leader's replica that presence needs, and the CPU time of each."""

    def __init__(self, hosts: int, endpoints: Path) -> None:
        self.cpu_s = defaultdict[str, float](float)
        self._now = 0
        self._machine = Machine()
        rng = random.Random(1)
        peers = [_peer(number, rng.randbytes(32)) for number in range(1, hosts + 1)]
        for peer in peers:
            self._machine.state.peers[peer.number] = peer  # Presence needs no index of peers.
            self._machine.state.put(Presence(peer.number, online=True, seen_s=START_S))
        rng.shuffle(peers)  # The interface has its own order, and so have the agents' messages.
        self._interface = Interface(peers)
        self._senders = cycle([peer.number for peer in peers])
        self._plan = ControlPlan(RELAY)
        self._saved = EndpointsFile(endpoints)
        self._reporter = Reporter(self._now, OFFLINE_AFTER_S)
        self._reachability = Reachability(self._machine, OFFLINE_AFTER_S)
        self._judge = PresenceJudge(self._now, OFFLINE_AFTER_S)

    def fill_plan(self) -> int:
        """Fill the plan and do a full sync, as a start does. Return the growth of the process."""
        before = psutil.Process().memory_info().rss
        self._plan.replace(self._machine.state.peers.values())
        self.compare(self._read())
        return int(psutil.Process().memory_info().rss - before)

    def run_period(self) -> genl.GenlDump:
        """Read the interface, and tick until the next reading. Raises LabError at any change."""
        dump = self._read()
        state = self._machine.state
        for _ in range(READING_S):
            self._now += 1
            now = self._now
            senders = tuple(islice(self._senders, len(state.peers) // MESSAGE_INTERVAL_S))
            with self._timed("reporting"):
                self._reporter.on_messages(now, PeerSet(senders), now - 1)
                reply = msgspec.msgpack.encode(self._reporter.report(now))
            with self._timed("judging"):
                hearings = [msgspec.msgpack.decode(reply, type=Hearing) for _ in range(SERVERS)]
                changes = self._judge.tick(now, START_S + now, state, hearings)
            if changes:
                raise LabError("a host that sends keepalives was declared offline")
        return dump

    def compare(self, dump: genl.GenlDump) -> None:
        """Do a full sync, and write the file of endpoints. Raises LabError if it plans a repair."""
        self._saved.endpoints.pop(next(dump.packed_peers()).keys[0], None)  # Some host has moved.
        with self._timed("full sync"):
            self._plan.compare(self._now, dump.packed_peers(), self._saved.endpoints)
            self._saved.save(self._plan.endpoints(dump.packed_peers()), self._plan)
        if not self._plan.is_applied:
            raise LabError("the comparison has found a difference where there is none")

    def _read(self) -> genl.GenlDump:
        now = self._now
        messages: list[genl.Message] = []
        for datagram in self._interface.datagrams(START_S + now):
            with self._timed("reading"):
                messages += genl.parse(datagram)
        with self._timed("reading"):
            dump = genl.GenlDump("wgm-ctl", messages)
            senders = self._plan.read(dump.packed_peers(), START_S + now).senders
        with self._timed("reporting"):
            self._reporter.on_packets(now, senders, now - READING_S, self._machine.state.online)
            self._reachability.on_packets(now, senders)
        return dump

    @contextmanager
    def _timed(self, part: str) -> Iterator[None]:
        started_at = time.process_time()
        yield
        self.cpu_s[part] += time.process_time() - started_at


class Interface:
    """The dumps of the kernel's WireGuard for some peers, with its attributes in its order."""

    _HANDSHAKE = b"<a handshake...>"  # These two stand for the values that each dump has anew.
    _COUNTER = b"<bytes.>"

    def __init__(self, peers: list[Peer]) -> None:
        self._dumps = 0
        self._rng = random.Random(2)
        self._peers = list(map(self._peer, peers))

    def datagrams(self, unix_time: int) -> Iterator[bytes]:
        """Yield a dump in which every peer has a new handshake, and has sent more bytes."""
        self._dumps += 1
        self._reset_some()
        handshake = struct.pack("=qq", unix_time, 0)
        counter = struct.pack("=Q", 1000 * self._dumps)
        for start in range(0, len(self._peers), PEERS_PER_MESSAGE):
            template = b"".join(self._peers[start : start + PEERS_PER_MESSAGE])
            peers = template.replace(self._HANDSHAKE, handshake).replace(self._COUNTER, counter)
            body = bytes(4) + attribute(genl.WGDEVICE_A_PEERS | NLA_F_NESTED, peers)
            yield netlink.request(genl.GENL_ID_CTRL + 1, 0, body)

    def _reset_some(self) -> None:
        """Move some peers to the end of the list, as a reset does."""
        for _ in range(len(self._peers) // RESET_EVERY):
            self._peers.append(self._peers.pop(self._rng.randrange(len(self._peers))))

    def _peer(self, peer: Peer) -> bytes:
        own = IPv6Address(peer.control_address)
        hosts = (own, relay_address(RELAY, own, peer.tenant))
        allowed_ips = packed.pack_prefixes(IPv6Network(host.packed) for host in hosts)
        first = FIRST_RLOC if peer.number % IPV6_EVERY else FIRST_IPV6_RLOC
        endpoint = packed.pack_endpoint(Endpoint(first + peer.number, 51822))
        values = {
            genl.WGPEER_A_PUBLIC_KEY: peer.control_key,
            genl.WGPEER_A_PRESHARED_KEY: bytes(32),
            genl.WGPEER_A_LAST_HANDSHAKE_TIME: self._HANDSHAKE,
            genl.WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL: bytes(2),
            genl.WGPEER_A_TX_BYTES: self._COUNTER,
            genl.WGPEER_A_RX_BYTES: self._COUNTER,
            genl.WGPEER_A_PROTOCOL_VERSION: struct.pack("=I", 1),
            genl.WGPEER_A_ENDPOINT: endpoint,
            genl.WGPEER_A_ALLOWEDIPS | NLA_F_NESTED: allowed_ips,
        }
        return attribute(NLA_F_NESTED, b"".join(map(attribute, values, values.values())))


def _peer(number: int, key: bytes) -> Peer:
    address = (FIRST_CONTROL_ADDRESS + number).packed
    tenant = TenantId(number // HOSTS_PER_TENANT)
    return Peer(PeerNumber(number), f"p{number}", key, address, tenant, SPEC)
