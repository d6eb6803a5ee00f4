"""The owner of a table in a process: its sockets, its keeper, its twin and its last repair.

A table has up to two copies (ADR 25). The *lasting* one stays while no daemon runs, but any program
can flush it. Its *twin* is owned by one of our sockets, so no flush removes it, but it ends with
that socket. So a daemon repairs the lasting table at once, and a last time before it stops.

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
    """Return the name of a lasting table's owned twin."""
    return f"{table}_owned"


class TableOwner:
    """A table in the network namespace of the thread that creates this object.

    Attributes:
        name: The name of the lasting table.
        owned_name: That of its twin.
        keeper: Tells when another program has changed this table, or one beside it.
        resources: The sockets and tables that ``close`` closes.
    """

    def __init__(self, name: str, *, beside: "TableOwner | None" = None) -> None:
        """Open the sockets. No table is changed yet. Raises NetworkError.

        A table ``beside`` another one shares that one's keeper and repair, and closes with it.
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
        """Close the sockets. The twin ends with them, and the lasting table stays."""
        self.resources.close()

    async def keep(
        self, repair: Callable[[], Awaitable[None]], warn: Callable[..., None]
    ) -> NoReturn:
        """Call ``repair`` after each change by another program, and again until it succeeds.

        It must compare before it writes, because the program nft counts as another program.
        ``warn`` is the ``warning`` of a log, and gets each NetworkError.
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
        """Call the repair of ``keep`` once more, since a flush a moment ago would outlast us."""
        if self._repair:
            await self._repair()

    def _replace_twin(
        self, connection: Netlink, content: Sequence[Message], lasting: Sequence[Message] = ()
    ) -> None:
        """Write the twin anew, or remove it if it has no content. Raises NetworkError.

        ``connection`` owns the twin. The same transaction changes the ``lasting`` table.
        """
        twin = nftrules.delete_table(is_owned=True) if content or self._has_twin else []
        if content:
            twin += [nftrules.new_table(is_owned=True), *content]
        nftsets.commit(connection, {self.name: lasting, self.owned_name: twin})
        self._has_twin = bool(content)
