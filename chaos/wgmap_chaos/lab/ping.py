"""Ping from inside a namespace with iputils, as an independent witness of connectivity."""

import re
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from wgmap.addresses import IPAddress
from wgmap_chaos.lab import shell

REPLY = re.compile(r"icmp_seq=(?P<sequence>\d+) .*time=(?P<ms>[\d.]+) ms")


@contextmanager
def ping(netns: str, destination: str, *options: str) -> Iterator[Iterable[str]]:
    """Run ``ping`` with these options during the block, and yield its lines as they appear."""
    argv = shell.inside(netns, ["ping", "-n", *options, destination])
    with subprocess.Popen(
        argv, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as process:
        assert process.stdout is not None
        try:
            yield process.stdout
        finally:
            process.kill()


def first_reply_ms(
    netns: str, destination: str, wait_s: float = 5.0, *options: str
) -> float | None:
    """Send one echo request and return its round trip in ms, or None if no reply came in time.

    There is no retry, so a tunnel that loses the packet that triggered it shows as None.
    """
    with ping(netns, destination, "-c", "1", "-W", str(wait_s), *options) as lines:
        reply = REPLY.search("".join(lines))
    return float(reply["ms"]) if reply else None


def discover_neighbour(netns: str, address: IPAddress) -> None:
    """Fill the ARP caches before a measurement: only in the lab does ARP take a round trip."""
    first_reply_ms(netns, str(address))
