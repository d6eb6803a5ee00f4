"""Changes of the kernel's state that need no rights."""

import errno
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from pyroute2.netlink import NLM_F_DUMP_INTR, NLMSG_DONE, rtnl

from wgmap.net import sysctl
from wgmap.net.errors import NetworkError
from wgmap.net.rtnetlink import HEADER, LINK, Netlink
from wgmap_agent.core.types import Interface, Kind, StateChange
from wgmap_agent.host.kernel import UP, Kernel


@pytest.fixture
def kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Kernel]:
    """A host whose /proc/sys is read-only, as in many containers, and whose links obey."""

    def refuse(*path: str, value: int | str) -> None:
        raise NetworkError(f"{path} = {value}", errno.EROFS)

    monkeypatch.setattr(sysctl, "ROOT", tmp_path)
    monkeypatch.setattr(sysctl, "write", refuse)
    with closing(Kernel({Interface.TUN: "lo"}, 254)) as one:
        monkeypatch.setattr(one._changing, "ask", lambda _: [])
        yield one


@pytest.mark.parametrize(
    ("everywhere", "there", "is_well"), [(0, 0, True), (2, 1, True), (1, 0, False)]
)
def test_a_reverse_path_filter_is_set_where_it_is_strict(
    kernel: Kernel, tmp_path: Path, everywhere: int, there: int, is_well: bool
) -> None:
    for name, mode in (("all", everywhere), ("lo", there)):
        folder = tmp_path / "net" / "ipv4" / "conf" / name
        folder.mkdir(parents=True)
        (folder / "rp_filter").write_text(f"{mode}\n")
    change = StateChange(Kind.LINK, Interface.TUN, None, 1420)
    if is_well:
        kernel.apply(change)
    else:
        with pytest.raises(NetworkError, match="rp_filter"):
            kernel.apply(change)


def test_a_listing_that_was_interrupted_is_repeated() -> None:
    """It may lack a link that was there all the time."""
    own, kernels = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    link = LINK.pack(0, 0, 7, UP, 0)
    with own, kernels, closing(Netlink()) as one:
        for sequence, flags, found in ((1, NLM_F_DUMP_INTR, b""), (2, 0, link)):
            parts = ((rtnl.RTM_NEWLINK, found),) if found else ()
            for kind, body in (*parts, (NLMSG_DONE, bytes(4))):
                kernels.send(HEADER.pack(HEADER.size + len(body), kind, flags, sequence, 0) + body)
        one._socket = own
        assert [header[2] for header, _ in one.dump(rtnl.RTM_GETLINK, LINK)] == [7]
