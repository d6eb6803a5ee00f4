"""What may come out of control tunnels, and the relay between them: rules of nftables.

Whoever has a key for a control tunnel would reach every port of this machine otherwise, past the
firewall that it has. The relay passes WireGuard's packets from one control tunnel into another one,
within the kernel: AllowedIPs choose the tunnel, and the machine does not become a router.
AllowedIPs also prove the source address, which contains the sender's instance (``relay_prefix``).
"""

import asyncio
import errno
import json
import socket
from asyncio.subprocess import PIPE
from contextlib import suppress
from typing import NamedTuple, NoReturn

from wgmap.addresses import relay_range
from wgmap.daemon.log import Log
from wgmap.errors import WgmapError
from wgmap.lisp.messages import LISP_PORT
from wgmap.net.netlink import NETLINK_NETFILTER, NFTABLES_GROUP, RECEIVE_BYTES, listen
from wgmap.protocol.dns import DNS_PORT
from wgmap_cluster.config import ControlSection
from wgmap_cluster.interfaces.setup import RETRY_S, TunnelSpec

TABLES = "netdev wgmap_control", "inet wgmap_ports"  # family and name
MAX_SENDERS = 262_144  # that are limited one by one; of more nothing is relayed
PAUSE_S = 0.05  # after a repair, so that a fight with another program cannot fill a processor
_SOURCE_BIT = 64  # offsets in the IPv6 header (RFC 8200, section 3)
_DESTINATION_BIT = 192
# Bytes 4 to 7 of the source address, each paired with the same byte of the destination.
_INSTANCE_BYTES = [
    f"@nh,{_SOURCE_BIT + bit},8 . @nh,{_DESTINATION_BIT + bit},8" for bit in (32, 40, 48, 56)
]
_LOG = Log("interfaces.firewall")


class FirewallError(WgmapError):
    """The rules cannot be set."""


def render_rules(control: ControlSection, spec: TunnelSpec) -> str:
    """Return the rules of a control interface, in the words of nft.

    Of datagrams in fragments the first one decides: without it the others are nothing.
    """
    relay, rate, total = relay_range(spec.key.public), control.relay_rate, control.relay_total
    data_ports = ", ".join(map(str, control.relay_ports))
    # nft cannot compare two fields, but it can look them up in a set of all equal pairs.
    equal_bytes = ", ".join(f"{value} . {value}" for value in range(256))
    same_instance = " ".join(f"{pair} @equal_bytes" for pair in _INSTANCE_BYTES)
    relayed = f"""
        ip6 saddr {relay} {same_instance} \
            udp sport {{ {data_ports} }} udp dport {{ {data_ports} }} \
            add @senders {{ ip6 saddr limit rate {rate} mbytes/second }} \
            limit rate {total} mbytes/second \
            counter name relayed fwd to "{spec.interface}"
"""
    also = f"""
    chain in {{
        type nat hook prerouting priority dstnat
        fib daddr type local udp dport {control.also_port} redirect to :{control.port}
    }}
"""
    tunnels, ports = TABLES
    return f"""
table {tunnels} {{
    counter relayed {{ }}
    counter relay_dropped {{ }}
    set senders {{ type ipv6_addr; flags dynamic; timeout 60s; size {MAX_SENDERS}; }}
    set equal_bytes {{ typeof {_INSTANCE_BYTES[0]}; elements = {{ {equal_bytes} }} }}
    chain relay {{
        {relayed if control.relay else ""}
        counter name relay_dropped drop
    }}
    chain in {{
        type filter hook ingress device "{spec.interface}" priority filter; policy drop
        ip6 daddr {relay} goto relay
        frag frag-off != 0 accept
        meta l4proto ipv6-icmp accept
        udp dport {{ {DNS_PORT}, {LISP_PORT} }} accept
    }}
}}
table {ports} {{
    {also if control.also_port else ""}
}}
"""


class Firewall:
    """Keeps the rules: other programs remove all that there are (``nft flush ruleset``)."""

    def __init__(self, wanted: str) -> None:
        """``wanted``: by ``rules``. Listens to changes from now on."""
        self._wanted, self._applied = wanted, ""  # the latter as nft lists it
        self._changes = listen(NETLINK_NETFILTER, NFTABLES_GROUP)
        self._applying = asyncio.Lock()
        self.close = self._changes.close

    async def apply(self) -> None:
        """Have our rules in force, and no older ones of ours; raises FirewallError."""
        async with self._applying:
            with suppress(BlockingIOError):  # only later changes matter
                while True:
                    _receive(self._changes)
            if not self._applied or await _listed() != self._applied:
                await self._load()

    async def _load(self) -> None:
        """Replace our tables, until two loads in a row are listed alike.

        Otherwise a change between loading and listing would count as ours from then on.
        """
        former = "".join(f"table {one}\ndelete table {one}\n" for one in TABLES)
        previous = None
        while self._applied != previous:
            previous = self._applied
            await _nft("-f", "-", text=former + self._wanted)
            self._applied = await _listed()

    async def run(self) -> NoReturn:
        """Repair the rules as soon as they change: without them, agents reach every port."""
        while True:
            try:
                await self.apply()
            except FirewallError as error:
                _LOG.warning("firewall rules cannot be set", reason=error, retry_in_s=RETRY_S)
                await asyncio.sleep(RETRY_S)
            else:
                await asyncio.sleep(PAUSE_S)
                await self._changed()

    async def _changed(self) -> None:
        """Return when the kernel reports a change that names one of our tables, or loses some."""
        loop = asyncio.get_running_loop()
        names = [table.split()[1].encode() for table in TABLES]
        with suppress(OSError):
            while True:
                report = await loop.sock_recv(self._changes, RECEIVE_BYTES)
                if any(name in report for name in names):
                    return


def _receive(changes: socket.socket) -> None:
    try:
        changes.recv(RECEIVE_BYTES)
    except OSError as error:
        if error.errno != errno.ENOBUFS:
            raise


class RelayCounters(NamedTuple):
    """What the relay has done since its rules were set."""

    packets: int
    bytes: int
    dropped: int  # packets: over a limit, or not of a data tunnel within one instance


async def read_relay_counters() -> RelayCounters:
    """Read the relay's counters; raises FirewallError."""
    listed = json.loads(await _nft("-j", "list", "counters", "table", *TABLES[0].split()))
    found = {one["counter"]["name"]: one["counter"] for one in listed["nftables"][1:]}
    passed, dropped = found["relayed"], found["relay_dropped"]
    return RelayCounters(passed["packets"], passed["bytes"], dropped["packets"])


async def _listed() -> str:
    """Return our tables without what packets change in them; "" where one is missing."""
    try:
        return "".join([await _nft("-s", "-t", "list", "table", *one.split()) for one in TABLES])
    except FirewallError:
        return ""


async def _nft(*argv: str, text: str = "") -> str:
    try:
        process = await asyncio.create_subprocess_exec(
            "nft", *argv, stdin=PIPE, stdout=PIPE, stderr=PIPE
        )
    except OSError as error:
        raise FirewallError(f"nft: {error.strerror}; install nftables") from error
    out, output = await process.communicate(text.encode())
    if process.returncode:
        raise FirewallError(f"nft refuses the rules of the control tunnels: {output.decode()}")
    return out.decode()
