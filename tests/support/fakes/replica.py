"""A fake replica without a log: ``python -m support.fakes.replica --config FILE``.

It feeds fixed rows and a long lease to responders. Files in the state directory change its
behaviour: ``a1`` holds agent a1's control address, ``fail`` holds a code to exit with at once, and
``deaf`` makes it ignore SIGTERM.
"""

import argparse
import asyncio
import contextlib
import signal
import sys
from pathlib import Path

from msgspec.structs import replace

from bench.support.fake_replica import Responder, fill, listening
from support.builders.tables import CLUSTER, enrolled, mapped, packed
from wgmap.config import load
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.state.rows import Peer, Row


def on_loopback(peer: Peer, address: str) -> Peer:
    """Return the peer with a loopback address as its control address."""
    return replace(peer, control_address=packed(address))


def rows(state_dir: Path) -> tuple[Row, ...]:
    address = "127.0.0.21"
    with contextlib.suppress(FileNotFoundError):
        address = (state_dir / "a1").read_text()
    return (*ROWS, on_loopback(enrolled("a1"), address))


ROWS = (
    CLUSTER,
    on_loopback(enrolled("a2"), "127.0.0.22"),
    mapped("a1", "10.66.1.1/32"),
    mapped("a2", "10.66.2.1/32"),
)


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("--config", type=Path, required=True)
    state_dir = load(parser.parse_args().config, ServerConfig).server.state_dir
    with contextlib.suppress(FileNotFoundError):
        return int((state_dir / "fail").read_text())
    if (state_dir / "deaf").exists():
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    asyncio.run(_serve(state_dir))
    return 0


async def _serve(state_dir: Path) -> None:
    async with listening(state_dir) as attached, asyncio.TaskGroup() as tasks:
        while True:
            tasks.create_task(_feed(await attached.get(), rows(state_dir)))


async def _feed(link: Responder, rows: tuple[Row, ...]) -> None:
    with contextlib.suppress(EOFError, ConnectionError):
        await fill(link, rows, 5, 3600)
        while True:
            await link.receive()
    await link.close()


if __name__ == "__main__":
    sys.exit(main())
