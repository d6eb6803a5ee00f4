"""The agent's handling of rp_filter, tested without privileges."""

import errno
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from wgmap.net import sysctl
from wgmap.net.errors import NetworkError
from wgmap_agent.core.types import Interface, Kind, StateChange
from wgmap_agent.host.kernel import Kernel


@pytest.fixture
def kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Kernel]:
    """A host with a read-only /proc/sys, as in many containers, and with working links."""

    def refuse(*path: str, value: int | str) -> None:
        raise NetworkError(f"{path} = {value}", errno.EROFS)

    monkeypatch.setattr(sysctl, "ROOT", tmp_path)
    monkeypatch.setattr(sysctl, "write", refuse)
    with closing(Kernel({Interface.TUN: "lo"}, 254)) as kernel:
        monkeypatch.setattr(kernel._writer, "ask", lambda _: [])
        yield kernel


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
