"""The time for a packet under few and many grants, in the filter of a host and of a gateway.

A datagram goes through a TUN to a socket, without WireGuard, whose cost would hide the filter's.
Its port is that of the last grant. No two ports are adjacent, so they merge into no range.
"""

import socket
import struct
import time
from collections.abc import Iterator
from contextlib import closing
from ipaddress import ip_address, ip_network

from bench.runner import Run
from bench.samples import Sample
from wgmap.net.tun import Tun
from wgmap.protocol.grants import MAX_GRANTS
from wgmap_agent.core.packet import with_checksum
from wgmap_agent.gateway.pair_filter import layout_of
from wgmap_agent.gateway.pair_tables import PairTables
from wgmap_agent.gateway.pairs import Pair
from wgmap_agent.host.firewall.access_filter import AccessFilter
from wgmap_chaos.lab import shell

INTERFACE = "bench0"
OVERLAY = ip_network("fd66::/64")
SERVER = ip_address("fd66::1")
CLIENT = ip_address("fd66::2")
PORT = 9000
HOP_LIMIT = 64
UDP_HEADER = struct.Struct("!HHH2x")  # ports and length
IPV6_START = struct.Struct("!B3xHBB")  # version, length, protocol and hop limit
LOST_AFTER_S = 5.0


def measure(run: Run) -> Iterator[Sample]:
    """Measure the CPU time per packet for each filter and each number of grants, interleaved."""
    packets = run.size(5_000, short=500)
    with (
        run.private_network(),
        Tun(INTERFACE, persistent=False) as tun,
        socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as server,
        closing(AccessFilter("access", INTERFACE)) as host,
        closing(PairTables("pairs", layout_of(INTERFACE, [OVERLAY], []))) as gateway,
    ):
        shell.run(["ip", "link", "set", INTERFACE, "up"])
        shell.run(["ip", "address", "add", f"{SERVER}/{OVERLAY.prefixlen}", "dev", INTERFACE])
        server.bind(("::", PORT))
        server.settimeout(LOST_AFTER_S)
        for _ in range(run.size(31, short=1)):
            for count in (4, 60, MAX_GRANTS):
                grants = " ".join(sorted(f"udp/{PORT - 2 * n}" for n in range(count)))
                host.write({ip_network(CLIENT): grants}, [ip_network(SERVER)])
                yield time_packets(f"host/{count} grants", tun, server, packets)
                host.remove()
                gateway.write({Pair(CLIENT.packed, SERVER.packed): grants})
                yield time_packets(f"gateway/{count} grants", tun, server, packets)
                gateway.remove()


def time_packets(case: str, tun: Tun, server: socket.socket, count: int) -> Sample:
    """Return a packet's mean time. The kernel filters it in the thread that writes it."""
    start = IPV6_START.pack(6 << 4, UDP_HEADER.size, socket.IPPROTO_UDP, HOP_LIMIT)
    datagram = UDP_HEADER.pack(PORT, PORT, UDP_HEADER.size)
    packet = with_checksum(start + CLIENT.packed + SERVER.packed + datagram)
    started_at = time.thread_time()
    for _ in range(count):
        tun.write(packet)
        server.recv(1)
    return Sample(case, "processor time", 1e6 * (time.thread_time() - started_at) / count, "µs")
