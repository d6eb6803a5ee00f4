"""A server's interfaces are restored after any failure."""

import asyncio

import pytest

from support.fakes.interface import MemoryInterface
from wgmap.errors import ConfigError
from wgmap.wg.interface import WireGuardInterface
from wgmap_cluster.interfaces import setup


async def test_a_server_without_wireguard_for_a_moment_continues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This happens during an upgrade of the wireguard-go package; the tunnels stay up."""
    monkeypatch.setattr(setup, "RETRY_S", 0.01)
    has_wireguard = iter((False, True))
    kept = asyncio.Event()

    async def opened() -> WireGuardInterface:
        if not next(has_wireguard):
            raise ConfigError("no WireGuard")
        return MemoryInterface()

    async def step(_: WireGuardInterface) -> None:
        kept.set()
        await asyncio.sleep(60)

    keeping = asyncio.create_task(setup.run_with_interface(opened, step))
    await asyncio.wait((keeping, asyncio.create_task(kept.wait())), return_when="FIRST_COMPLETED")
    assert not keeping.done()
    keeping.cancel()
