"""The parts of ``Network`` that can be tested without privileges."""

import errno
import ipaddress
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from pyroute2.netlink.exceptions import NetlinkDumpInterrupted, NetlinkError

from wgmap.net import sysctl
from wgmap.net.iproute import Network


async def test_ipv6_is_enabled_on_an_interface_before_its_address_is_added(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As with ``net.ipv6.conf.default.disable_ipv6=1``: the kernel refuses it there (EACCES)."""
    monkeypatch.setattr(sysctl, "ROOT", tmp_path)
    folder = tmp_path / "net" / "ipv6" / "conf" / "lo"
    folder.mkdir(parents=True)
    for name, value in (("disable_ipv6", 1), ("addr_gen_mode", 0)):
        (folder / name).write_text(f"{value}\n")
    found = []

    async def addr(*_: object, **__: Any) -> None:
        found.append((folder / "disable_ipv6").read_text())

    async with Network() as network:
        monkeypatch.setattr(network._netlink, "addr", addr)
        await network.add_address("lo", ipaddress.ip_interface("fd77:676d:6170::1/128"))
    assert found == ["0\n"]


async def test_an_interrupted_netlink_dump_of_links_is_retried(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Links come and go all day where there are containers."""
    interruptions = [NetlinkDumpInterrupted(), NetlinkError(errno.EBUSY)]

    async def dump(*_: object, **__: Any) -> AsyncIterator[Any]:
        async def answer() -> AsyncIterator[Any]:
            for error in interruptions[:1]:
                del interruptions[0]
                raise error
            yield {"index": 1}

        return answer()

    async with Network() as network:
        monkeypatch.setattr(network._netlink, "link", dump)
        assert await network._dump(partial(network._netlink.link, "dump")) == [{"index": 1}]
