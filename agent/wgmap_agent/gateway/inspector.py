"""Answers the map servers' questions about devices (``wgmap.protocol.inspection``)."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import IPv6Address
from typing import NoReturn

from msgspec.structs import replace

from wgmap.clock import now
from wgmap.protocol import inspection
from wgmap.protocol.inspection import DeviceAnswer, DeviceQuestion, Pings
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.schedule import BoundedDict
from wgmap_agent.gateway import pings
from wgmap_agent.gateway.core import Gateway
from wgmap_agent.gateway.settings import Settings

MAX_MEASUREMENTS = 4  # at a time; further questions wait for their repetition
MAX_RESULTS = 32


class Inspector:
    """Answers from the gateway's core, after the pings that a question asks for.

    Only a scan of WireGuard shows a new session. So a question about a device that is in its
    handshake, as far as the core knows, causes a scan first.
    """

    def __init__(
        self,
        core: Gateway,
        settings: Settings,
        send: Callable[[IPv6Address, bytes], None],
        scan: Callable[[], Awaitable[None]],
    ) -> None:
        """``send`` takes a server's control address and a datagram."""
        self._core = core
        self._settings = settings
        self._send = send
        self._scan = scan
        self._waiting = asyncio.Queue[tuple[IPv6Address, DeviceQuestion]]()
        self._measuring: set[int] = set()  # the nonces of questions
        self._results = BoundedDict[int, Pings | None](MAX_RESULTS)  # by nonce

    def on_question(self, server: IPv6Address, data: bytes) -> None:
        """Handle a datagram of a map server. A repeated question causes no further pings."""
        try:
            question = inspection.decode_question(data)
        except ValueError:
            return
        if not isinstance(question, DeviceQuestion) or question.nonce in self._measuring:
            return
        if question.nonce in self._results or not (question.pings or self._is_connecting(question)):
            self._answer(server, question)
        elif len(self._measuring) < MAX_MEASUREMENTS:
            self._measuring.add(question.nonce)
            self._waiting.put_nowait((server, question))

    async def run(self) -> NoReturn:
        """Run the measurements until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task(self._measure(*await self._waiting.get()))

    def _is_connecting(self, question: DeviceQuestion) -> bool:
        peer = self._core.peers.get(PublicKey(question.key))
        return self._core.is_holder and peer is not None and not peer.is_connected

    async def _measure(self, server: IPv6Address, question: DeviceQuestion) -> None:
        if self._is_connecting(question):
            await self._scan()
        result = None
        peer = self._core.peers.get(PublicKey(question.key))
        prefixes = peer.prefixes if question.pings and peer and peer.is_connected else ()
        paths = (
            (pool[1], prefix.network_address)
            for prefix in prefixes
            for pool in self._settings.address_pools
            if prefix.num_addresses == 1 and prefix.network_address in pool
        )
        if path := next(paths, None):
            with suppress(OSError):  # The answer then has no result.
                result = await pings.measure(self._settings.interface, *path, question.pings)
        self._results[question.nonce] = result
        self._measuring.remove(question.nonce)
        self._answer(server, question)

    def _answer(self, server: IPv6Address, question: DeviceQuestion) -> None:
        answer: DeviceAnswer = self._core.inspect(now(), question)
        answer = replace(answer, pings=self._results.get(question.nonce))
        self._send(server, inspection.encode(answer))
