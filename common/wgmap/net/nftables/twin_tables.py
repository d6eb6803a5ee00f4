"""A packet filter written over netlink to two equal tables, one of them flush-proof (ADR 25)."""

from collections.abc import Callable, Iterable, Sequence

from wgmap.net.nftables import nftrules, nftsets
from wgmap.net.nftables.nftsets import Message
from wgmap.net.nftables.owner import SEND_BUFFER_BYTES, TableOwner

_COUNTER = "denied"
COUNT_DENIED = nftrules.count(_COUNTER)


class TwinTables(TableOwner):
    """Base class of ACL filters: an nftables table, and a copy of it that no flush removes.

    The copy (twin) is owned by our netlink socket. Methods raise NetworkError.
    """

    def __init__(self, name: str, *, beside: TableOwner | None = None) -> None:
        """Open the netlink sockets for managing the nftables table ``name``, as ``TableOwner``."""
        super().__init__(name, beside=beside)
        self._writer.set_send_buffer(SEND_BUFFER_BYTES)
        self._denied_before = 0  # in tables that were replaced since

    def count_denied(self) -> int:
        """Return the number of packets that the ACL has denied since this object was created."""
        if not self._has_twin:
            return self._denied_before
        return self._denied_before + nftrules.read_counter(self._writer, self.owned_name)

    def is_in_force(self) -> bool:
        """Return whether the filter's nftables table exists, from this run or an earlier one."""
        return self._has_twin or any(nftrules.list_rules(self._writer, self.name))

    def remove(self) -> None:
        """Remove the ACL filter's nftables table and its socket-owned copy, if they exist."""
        denied = self.count_denied()
        self._replace_twin(self._writer, [], lasting=nftrules.delete_table())
        self._denied_before = denied

    def _replace(
        self, content: Sequence[Message], hooks: Callable[[int], Iterable[Message]]
    ) -> None:
        """Replace the nftables table and its socket-owned copy in one transaction.

        ``hooks`` yields the base chains of one table, given the offset of their priorities.
        """
        denied = self.count_denied()
        content = [nftrules.new_counter(_COUNTER), *content]
        lasting = [*nftrules.delete_table(), nftrules.new_table(), *content, *hooks(0)]
        # The twin comes first at each hook, so its counter sees every denied packet.
        self._replace_twin(self._writer, [*content, *hooks(-1)], lasting)
        self._denied_before = denied

    def _change(self, messages: Sequence[Message]) -> None:
        """Apply the same changes to the nftables table and its socket-owned copy, atomically."""
        nftsets.commit(self._writer, {self.name: messages, self.owned_name: messages})
