"""Has tables repaired as soon as the kernel reports that another program has changed them.

A table that protects must not stay away, so nothing here polls or backs off. Many firewalls begin
each reload with ``nft flush ruleset``, and some reload several times in a row.
"""

import asyncio
import errno
from collections.abc import Awaitable, Callable, Collection
from typing import NoReturn

from wgmap.net import netlink
from wgmap.net.errors import NetworkError, named_errors
from wgmap.net.netlink import NETLINK_NETFILTER, NFTABLES_GROUP

PAUSE_S = 0.05  # after a repair, so that a fight with another program does not saturate a processor
RETRY_S = 1.0  # after a repair has failed


class Keeper:
    """Listens for changes of some tables, in the calling thread's network namespace.

    Attributes:
        events: A socket that is readable when ``is_repair_due`` has something to read.
    """

    def __init__(self, tables: Collection[str], own_ports: Collection[int] = ()) -> None:
        """Begin to listen. Changes by the netlink sockets ``own_ports`` need no repair.

        Raises NetworkError.
        """
        self._names = [f"{table}\0".encode() for table in tables]
        self._own_ports = own_ports
        with named_errors("netlink, which needs the kernel module nf_tables"):
            self.events = netlink.listen(NETLINK_NETFILTER, NFTABLES_GROUP)
        self.close = self.events.close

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

    async def run(
        self, repair: Callable[[], Awaitable[None]], on_error: Callable[[NetworkError], None]
    ) -> NoReturn:
        """Call ``repair`` after each change, and again until it raises no NetworkError.

        It must compare before it writes, because the program nft counts as another program.
        """
        while True:
            await self._wait_for_change()
            while True:
                try:
                    await repair()
                    break
                except NetworkError as error:
                    on_error(error)
                    await asyncio.sleep(RETRY_S)
            await asyncio.sleep(PAUSE_S)

    async def _wait_for_change(self) -> None:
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
