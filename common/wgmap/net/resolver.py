"""Resolves the DNS names of map servers with the system's resolver, without blocking the loop."""

import asyncio
import socket
import threading
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from wgmap.addresses import Endpoint, HostPort, IPAddress, literal_address

MAX_PER_FAMILY = 2  # addresses of one name
MAX_LOOKUPS = 8  # at the same time; each occupies a thread
PAUSE_S = 3.0  # between the end of a lookup and the next one of the same name
TIMEOUT_S = 6.0  # of ``resolve``; the C library asks the second DNS server after 5 s
# The first file has the servers behind the stub of systemd-resolved.
RESOLV_CONFS = Path("/run/systemd/resolve/resolv.conf"), Path("/etc/resolv.conf")
Addresses: TypeAlias = tuple[IPAddress, ...]
Resolved: TypeAlias = dict[HostPort, list[Endpoint]]


def name_servers() -> list[IPAddress]:
    """Return the DNS servers in this host's resolv.conf(5), each once."""
    lines: list[list[str]] = []
    for path in RESOLV_CONFS:
        with suppress(OSError):
            lines += map(str.split, path.read_text(errors="replace").splitlines())
    texts = (words[1] for words in lines if len(words) > 1 and words[0] == "nameserver")
    return list(dict.fromkeys(filter(None, map(literal_address, texts))))


async def lookup(name: str) -> Addresses:
    """Return the unicast addresses of a name, or none if it cannot be resolved now.

    ``getaddrinfo`` cannot be cancelled and may take a minute. It runs in a daemon thread, because
    a program would wait for a thread of the loop's executor before it exits.
    """
    loop = asyncio.get_running_loop()
    done = asyncio.Event()
    addresses: list[IPAddress] = []

    def run() -> None:
        addresses.extend(_getaddrinfo(name))
        with suppress(RuntimeError):  # The loop has been closed meanwhile.
            loop.call_soon_threadsafe(done.set)

    threading.Thread(target=run, name="resolver", daemon=True).start()
    await done.wait()
    return tuple(addresses)


def _getaddrinfo(name: str) -> list[IPAddress]:
    try:
        answers = socket.getaddrinfo(name, None, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        return []
    parsed = {literal_address(str(answer[4][0])) for answer in answers}
    usable = [address for address in parsed if address and _is_usable(address)]
    # Sorting keeps a DNS server that rotates its answers from looking like a change.
    fours = sorted(address for address in usable if address.version == 4)
    sixes = sorted(address for address in usable if address.version == 6)
    return [*fours[:MAX_PER_FAMILY], *sixes[:MAX_PER_FAMILY]]


def _is_usable(address: IPAddress) -> bool:
    return not (address.is_multicast or address.is_unspecified)


async def resolve(endpoints: Iterable[HostPort]) -> Resolved:
    """Resolve a few endpoints at once. A name without an answer in time gets an empty list."""

    async def resolve_one(endpoint: HostPort) -> list[Endpoint]:
        if endpoint.literal:
            return [endpoint.literal]
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                return [Endpoint(address, endpoint.port) for address in await lookup(endpoint.host)]
        return []

    distinct = list(dict.fromkeys(endpoints))
    return dict(zip(distinct, await asyncio.gather(*map(resolve_one, distinct)), strict=True))


class Resolver:
    """Resolves DNS names in the background, with a rate limit on the lookups of each name."""

    def __init__(
        self,
        on_answer: Callable[[str, Addresses], None],
        look_up: Callable[[str], Awaitable[Addresses]] = lookup,
    ) -> None:
        """Create a DNS resolver that passes each name and its addresses to ``on_answer``.

        After a failure there are no addresses.
        """
        self._on_answer = on_answer
        self._look_up = look_up
        self._requests = asyncio.Queue[str]()
        self._busy = set[str]()  # names that are queued, being looked up, or in their pause
        self._threads = asyncio.Semaphore(MAX_LOOKUPS)

    def request(self, name: str) -> None:
        """Start the lookup of a name, unless one is under way or has just ended."""
        if name not in self._busy:
            self._busy.add(name)
            self._requests.put_nowait(name)

    async def run(self) -> None:
        """Resolve the requested DNS names until cancelled."""
        async with asyncio.TaskGroup() as lookups:
            while True:
                lookups.create_task(self._serve(await self._requests.get()))

    async def _serve(self, name: str) -> None:
        async with self._threads:
            addresses = await self._look_up(name)
        self._on_answer(name, addresses)
        await asyncio.sleep(PAUSE_S)
        self._busy.remove(name)
