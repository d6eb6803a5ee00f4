"""What one server spends on decoding and applying a committed registration, without log or network.

Prints Markdown, and writes CSV.
"""

import statistics
import sys
import time
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Network

import measured
import results
from measured import Notes, pick

from wgmap.addresses import host_prefix, prefix_to_bytes
from wgmap_cluster.state.commands import (
    Bootstrap,
    Command,
    Done,
    Enrol,
    NewPeer,
    Offer,
    Origin,
    Register,
    encode,
)
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Locator, Peer, Server

ORIGIN = Origin("ms1", "bench", "")
OVERLAY, CONTROL = IPv4Network("10.0.0.0/8"), IPv6Network("fd77:676d:6170::/64")
PLACE = IPv4Address("192.0.2.1").packed
KINDS = {"a new nonce": False, "a new nonce and port": True}  # whether the mapping changes


def apply(machine: Machine, commands: Iterable[Command]) -> float:
    """Return the processor time for each command, in seconds; all must be accepted."""
    encoded = [encode(one) for one in commands]
    began = time.process_time()
    outcomes = [machine.apply(machine.index + 1, one) for one in encoded]
    took = time.process_time() - began
    assert all(isinstance(one, Done) for one in outcomes), outcomes[0]
    return took / len(encoded)


def enrolled(count: int) -> Machine:
    """Return a machine with so many peers."""
    machine, address = Machine(), CONTROL[1].packed
    server = Server("ms1", b"m" * 32, b"c" * 32, PLACE, 51822, 51821, b"\xfd" * 16, address)
    prefixes = prefix_to_bytes(CONTROL), (prefix_to_bytes(OVERLAY),)
    peers = (
        NewPeer(f"p{n}", 0, (prefix_to_bytes(host_prefix(OVERLAY[n])),), n.to_bytes(32))
        for n in range(1, count + 1)
    )
    founding = Bootstrap(b"i" * 16, *prefixes, (server,), ORIGIN)
    apply(machine, [founding, *(Enrol((one,), ORIGIN) for one in peers)])
    return machine


def registers(peers: Sequence[Peer], nonce: int, port: int) -> Iterable[Register]:
    """Yield a registration of each peer."""
    for peer in peers:
        offers = (Offer(peer.prefixes[0], (Locator(PLACE, port, 1, 100),), 60),)
        yield Register(peer.control_address, nonce, 0, b"d" + peer.control_key[1:], offers)


def main() -> int:
    """Measure, and write the results."""
    parser = results.parser(__doc__, "applying")
    parser.add_argument("--peers", type=int, default=20_000)
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    machine, notes = enrolled(options.peers), Notes()
    peers, nonce, port = list(machine.state.peers.values()), 1, 1024
    apply(machine, registers(peers, nonce, port))
    for _ in range(options.turns):
        for kind, is_changed in KINDS.items():
            nonce, port = nonce + 1, port + is_changed
            took = apply(machine, registers(peers, nonce, port))
            notes.note(kind, len(peers), "replica", "cpu each", took * 1e6, "us")
    rows = (
        (kind, f"{statistics.median(one.value for one in pick(notes.values, phase=kind)):.1f} us")
        for kind in KINDS
    )
    text = results.markdown("a registration with | processor time, median", rows)
    results.publish(options, text, notes.values, measured.write)
    return 0


if __name__ == "__main__":
    sys.exit(main())
