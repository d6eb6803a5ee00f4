"""Two equal tables of nftables, which together outlast both a flush and the agent (ADR 25).

One is *owned* by our socket, so no flush removes it, but it ends with the agent. The other one is
*lasting*, and guards the tunnels while no agent runs.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing

from wgmap.net.errors import named_errors
from wgmap.net.netlink import NETLINK_NETFILTER, Netlink
from wgmap.net.nftables import nftrules, nftsets
from wgmap.net.nftables.nftsets import Message

SEND_BUFFER_BYTES = 32 << 20  # A transaction is one datagram.
_COUNTER = "denied"
COUNT_DENIED = nftrules.count(_COUNTER)


def owned_name(table: str) -> str:
    """Return the name of a lasting table's owned twin."""
    return f"{table}_owned"


class TwinTables:
    """The base of a filter, in the calling thread's network namespace. Methods raise NetworkError.

    Attributes:
        name: The name of the lasting table.
        owned_name: That of the owned one.
        port: The netlink port from which our changes come.
    """

    def __init__(self, name: str) -> None:
        """Open the sockets. No table is changed yet."""
        self.name = name
        self.owned_name = owned_name(name)
        with named_errors("netlink, which needs the kernel module nf_tables"), ExitStack() as stack:
            self._writer = stack.enter_context(closing(Netlink(NETLINK_NETFILTER)))
            # Reading has its own socket, because it runs in a thread.
            self._reader = stack.enter_context(closing(Netlink(NETLINK_NETFILTER)))
            self.close = stack.pop_all().close
        self._writer.set_send_buffer(SEND_BUFFER_BYTES)
        self.port = self._writer.port
        self._is_written = False
        self._denied_before = 0  # in tables that were replaced since

    def count_denied(self) -> int:
        """Return the number of packets that have passed COUNT_DENIED since this object was made."""
        if not self._is_written:
            return self._denied_before
        return self._denied_before + nftrules.read_counter(self._writer, self.owned_name)

    def is_in_force(self) -> bool:
        """Return whether there is a table, of this run or of a former one."""
        return self._is_written or any(nftrules.list_rules(self._writer, self.name))

    def remove(self) -> None:
        """Remove the tables, if there are any."""
        denied = self.count_denied()
        tables = {self.name: nftrules.delete_table()}
        if self._is_written:
            tables[self.owned_name] = nftrules.delete_table(is_owned=True)
        nftsets.commit(self._writer, tables)
        self._denied_before = denied
        self._is_written = False

    def _replace(
        self, content: Sequence[Message], hooks: Callable[[int], Iterable[Message]]
    ) -> None:
        """Replace both tables in one transaction.

        ``hooks`` yields the base chains of one table, given the offset of their priorities.
        """
        denied = self.count_denied()
        tables = {
            name: [
                *nftrules.delete_table(is_owned=is_owned),
                nftrules.new_table(is_owned=is_owned),
                nftrules.new_counter(_COUNTER),
                *content,
                # The owned table comes first, so its counter sees every denied packet.
                *hooks(-1 if is_owned else 0),
            ]
            for name, is_owned in ((self.name, False), (self.owned_name, True))
        }
        nftsets.commit(self._writer, tables)
        self._denied_before = denied
        self._is_written = True

    def _change(self, messages: Sequence[Message]) -> None:
        """Change both tables in one transaction."""
        nftsets.commit(self._writer, {self.name: messages, self.owned_name: messages})
