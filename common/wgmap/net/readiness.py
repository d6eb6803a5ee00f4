"""Waits for a file descriptor without reading from it, so that a cancellation loses nothing."""

import asyncio


async def wait_readable(descriptor: int) -> None:
    """Return when the descriptor is readable. Only one task may wait for it at a time."""
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    loop.add_reader(descriptor, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(descriptor)
