"""A named network namespace: run commands, open sockets and list processes inside it."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from wgmap.descriptors import in_network
from wgmap_chaos.lab import removal, shell


@dataclass(frozen=True)
class Namespace:
    """An existing network namespace, by its name in ``ip netns``."""

    name: str

    def run(
        self, *argv: str, text: str = "", timeout_s: float = shell.TIMEOUT_S, check: bool = True
    ) -> str:
        """Run a command inside with ``text`` as its input, and return its output.

        Raises LabError on a timeout and, with ``check``, on a non-zero exit code.
        """
        return shell.run(shell.inside(self.name, argv), text=text, timeout_s=timeout_s, check=check)

    def ip(self, *argv: str, text: str = "") -> str:
        """Run ``ip -n NAME``, which is faster than running ``ip`` inside; raises LabError."""
        return shell.run(["ip", "-n", self.name, *argv], text=text)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Move the calling thread inside during the block; sockets opened there stay there.

        A thread started during the block is inside as well. Other tasks of the event loop share
        the calling thread, so none that belongs elsewhere may run in between.
        """
        with ExitStack() as stack:
            with (removal.NETNS_ROOT / self.name).open("rb") as target:
                stack.enter_context(in_network(target.fileno()))
            yield

    def pids(self) -> set[int]:
        """Return the live processes in the namespace, except for the calling one."""
        return set(removal.processes({removal.netns_id(self.name)}))


def socket_in(
    netns: str, family: int, kind: int = socket.SOCK_DGRAM, protocol: int = 0
) -> socket.socket:
    """Open a non-blocking socket inside a named network namespace."""
    with Namespace(netns).entered():
        sock = socket.socket(family, kind, protocol)
    sock.setblocking(False)
    return sock
