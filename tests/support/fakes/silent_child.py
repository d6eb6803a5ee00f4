"""A child process that sends heartbeats for the seconds in its argument, and then hangs."""

import asyncio
import contextlib
import sys
import time

from wgmap_cluster.runtime import watchdog


async def _beat(seconds: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await watchdog.heartbeat()


def main() -> None:
    asyncio.run(_beat(float(sys.argv[1])))
    while True:
        time.sleep(3600)
