"""Detects from netlink events that another program has changed one of our nftables tables.

A missing table leaves the host unprotected, so nothing here polls or backs off. Many firewalls
begin each reload with ``nft flush ruleset``, and some reload several times in a row.
"""

import asyncio
import errno
from collections.abc import Collection

from wgmap.net import netlink
from wgmap.net.errors import named_errors
from wgmap.net.netlink import NETLINK_NETFILTER, NFTABLES_GROUP


class Keeper:
    """Listens for changes of some nftables tables, in the calling thread's network namespace.

    Attributes:
        events: A socket that is readable when ``is_repair_due`` has something to read.
    """

    def __init__(self) -> None:
        """Subscribe to nftables' netlink events. Raises NetworkError."""
        self._names: list[bytes] = []
        self._own_ports: set[int] = set()
        with named_errors("netlink, which needs the kernel module nf_tables"):
            self.events = netlink.listen(NETLINK_NETFILTER, NFTABLES_GROUP)
        self.close = self.events.close

    def watch(self, table: str, own_ports: Collection[int] = ()) -> None:
        """Watch another table. Changes by the netlink sockets ``own_ports`` need no repair."""
        self._names.append(f"{table}\0".encode())
        self._own_ports.update(own_ports)

    def is_repair_due(self) -> bool:
        """Read all events, and return whether another program may have changed the tables."""
        is_due = False
        while True:
            try:
                datagram = self.events.recv(netlink.RECEIVE_BYTES)
                is_due = is_due or any(map(self._is_foreign, netlink.parse_frames(datagram)))
            except BlockingIOError:
                return is_due
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                # Events were lost. The kernel drops further ones silently until the queue is empty.
                is_due = True
            except netlink.FormatError:  # An event was truncated.
                is_due = True

    def _is_foreign(self, event: netlink.Frame) -> bool:
        return event.port not in self._own_ports and any(name in event.body for name in self._names)

    async def wait_for_change(self) -> None:
        """Wait until another program may have changed a watched nftables table."""
        is_due = asyncio.Event()

        def read() -> None:
            if self.is_repair_due():
                is_due.set()

        loop = asyncio.get_running_loop()
        loop.add_reader(self.events, read)
        try:
            await is_due.wait()
        finally:
            loop.remove_reader(self.events)
