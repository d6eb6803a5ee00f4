"""Keeps an nftables table in place against flushes: by repairs, and by a socket-owned copy.

A table has up to two copies (ADR 25). The *lasting* (persistent) one stays while no daemon runs,
but any program can flush it. Its *twin* is owned by one of our sockets, so no flush removes it, but
it ends with that socket. So a daemon repairs the lasting table at once, and a last time before it
stops.

The subclasses supply the content: ``text_rules.Rules`` and ``twin_tables.TwinTables``.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, closing
from typing import NoReturn

from wgmap.net.errors import NetworkError, named_errors
from wgmap.net.netlink import NETLINK_NETFILTER, Netlink
from wgmap.net.nftables import nftrules, nftsets
from wgmap.net.nftables.keeper import Keeper
from wgmap.net.nftables.nftsets import Message

SEND_BUFFER_BYTES = 32 << 20  # A transaction is one datagram.
PAUSE_S = 0.05  # after a repair, so that a fight with another program does not saturate a CPU
RETRY_S = 1.0  # after a repair has failed
REPAIR_FAILED = "firewall rules cannot be set"  # in the log


def owned_name(table: str) -> str:
    """Return the name of an nftables table's twin: the socket-owned copy that no flush removes."""
    return f"{table}_owned"


class TableOwner:
    """Manages one nftables table and its socket-owned twin, in the creating thread's namespace.

    Attributes:
        name: The name of the lasting table.
        owned_name: That of its twin.
        keeper: Tells when another program has changed this table, or one beside it.
        resources: The sockets and tables that ``close`` closes.
    """

    def __init__(self, name: str, *, beside: "TableOwner | None" = None) -> None:
        """Open the netlink sockets for managing an nftables table, without changing it yet.

        With ``beside``, this table shares the change listener and the repair of that other table,
        and is closed with it. Raises NetworkError.
        """
        self.name = name
        self.owned_name = owned_name(name)
        self._has_twin = False
        self._repair: Callable[[], Awaitable[bool]] | None = None
        with named_errors("netlink, which needs the kernel module nf_tables"), ExitStack() as stack:
            # A thread may use the reader while the event loop changes elements through the writer.
            self._reader = stack.enter_context(closing(Netlink(NETLINK_NETFILTER)))
            self._writer = stack.enter_context(closing(Netlink(NETLINK_NETFILTER)))
            self.keeper: Keeper = (
                beside.keeper if beside else stack.enter_context(closing(Keeper()))
            )
            self.resources: ExitStack = stack.pop_all()
        self.keeper.watch(name, own_ports=(self._reader.port, self._writer.port))
        if beside:
            beside.resources.callback(self.close)

    def close(self) -> None:
        """Close the netlink sockets. The table stays; the kernel removes its socket-owned copy."""
        self.resources.close()

    async def keep(
        self, repair: Callable[[], Awaitable[None]], warn: Callable[..., None]
    ) -> NoReturn:
        """Call ``repair`` whenever another program changes the nftables table; retry on failure.

        ``repair`` must write only if the table differs, because our own runs of nft also count as
        changes by another program. ``warn`` is a log's ``warning``, and gets each NetworkError.
        """

        async def try_repair() -> bool:
            try:
                await repair()
            except NetworkError as error:
                warn(REPAIR_FAILED, reason=error)
                return False
            return True

        self._repair = try_repair
        while True:
            await self.keeper.wait_for_change()
            while not await try_repair():  # noqa: ASYNC110  # No event tells that a fault is over.
                await asyncio.sleep(RETRY_S)
            await asyncio.sleep(PAUSE_S)

    async def repair_before_stop(self) -> None:
        """Repair the table once more at shutdown, or a recent flush would outlast the daemon."""
        if self._repair:
            await self._repair()

    def _replace_twin(
        self, connection: Netlink, content: Sequence[Message], lasting: Sequence[Message] = ()
    ) -> None:
        """Replace the socket-owned copy of the table, or remove it if empty. Raises NetworkError.

        ``connection`` owns the copy. The same transaction applies the messages ``lasting`` to the
        persistent table.
        """
        twin = nftrules.delete_table(is_owned=True) if content or self._has_twin else []
        if content:
            twin += [nftrules.new_table(is_owned=True), *content]
        nftsets.commit(connection, {self.name: lasting, self.owned_name: twin})
        self._has_twin = bool(content)
