"""The responder process: one UDP socket, one link to the replica, one service between them."""

import asyncio
import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from wgmap.clock import now
from wgmap.daemon import collector
from wgmap.daemon.log import Log
from wgmap.net.udp import SocketAddress, UdpEndpoint
from wgmap.wg.device import DeviceError
from wgmap_cluster import watchdog
from wgmap_cluster.interfaces.endpoints import FRESH_DUMP_S
from wgmap_cluster.responder.actions import Action, AwaitDump, Requeue, Send
from wgmap_cluster.responder.backlog import Backlog, is_lookup
from wgmap_cluster.responder.service import Service
from wgmap_cluster.stream.messages import SOCKET_NAME, Link, ToFollower, ToReplica, connect

MAX_SLEEP_S = 0.05  # the first pause before a notification is repeated
MIN_SLEEP_S = 0.005
# Reading is much faster than serving, so a flood is sorted (and shed) here and not in the kernel's
# buffer, which has no classes.
READ_A_TURN = 256
SERVE_S = 0.0005  # then new datagrams are read: one may be of the source whose turn is next
# The same while one source is served alone. For all sources it would cost a third of the capacity.
SERVE_ALONE_S = 0.0001
# Small collections, so that no answer waits for more than a few milliseconds. Cycles are rare here
# (tasks, a connection), so collecting often keeps little alive.
GARBAGE_S, GARBAGE = 1.0, 5000
MAX_DUMPS = 4096  # registrations that wait for a poll of the control interface
_LOG = Log("responder")


class Responder:
    """Executes what the service decides."""

    def __init__(self, service: Service, udp: socket.socket, state_dir: Path) -> None:
        """Take over a bound, non-blocking UDP socket; the replica's is in the state directory."""
        self._service = service
        self._dumps: set[asyncio.Task[None]] = set()  # for registrations that wait for them
        self._udp = UdpEndpoint(udp, self._datagram, READ_A_TURN, after=self._after_reading)
        self._backlog = Backlog(service.counters)
        self._serving = False  # in a later turn of the loop
        self._at_once_since = 0.0  # lookups are answered as they are read; 0: none was read yet
        self._last_served = ""  # address of the source
        self._socket = state_dir / SOCKET_NAME
        self._reading = False
        self._link: Link[ToReplica, ToFollower] | None = None
        self._is_ready = False  # since the first lease
        self._wake = asyncio.Event()  # the service has work for tick() now

    async def run(self) -> NoReturn:
        """Serve until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._tick())
                tasks.create_task(collector.collect(GARBAGE_S, max_new=GARBAGE))
                tasks.create_task(self._follow())
                tasks.create_task(watchdog.heartbeat())
        finally:
            self._udp.stop()
        raise AssertionError("the tasks have no end")

    async def _follow(self) -> NoReturn:
        while True:
            self._link = await connect(self._socket)
            _LOG.info("attached", index=self._service.follower.tables.index)
            self._do(self._service.on_replica_attached(now()))
            try:
                await self._listen(self._link)
            except (EOFError, ConnectionError) as error:
                _LOG.warning("detached", reason=error, index=self._service.follower.tables.index)
            finally:
                await self._link.close()
                self._link = None
                self._service.on_replica_detached()

    async def _listen(self, link: Link[ToReplica, ToFollower]) -> NoReturn:
        worked_s = 0.0  # across receptions too: what is buffered comes without a turn of the loop
        while True:
            for message in await link.receive():
                self._do(self._service.on_replica_message(message, began := now()))
                if self._service.is_notifying(began):
                    self._wake.set()
                worked_s += now() - began
                if worked_s > SERVE_S:
                    await asyncio.sleep(0)  # lookups may have come, and packets wait for them
                    worked_s = 0.0
            if not self._reading and self._service.follower.has_tables:
                # Until then the kernel keeps them: none is lost while a responder restarts.
                self._reading = True
                self._udp.start()
            if not self._is_ready and self._service.follower.is_authoritative(now()):
                self._is_ready = True
                self._service.announce()
                watchdog.notify(watchdog.READY)

    async def _tick(self) -> NoReturn:
        while True:
            self._do(self._service.tick(now()))
            if self._service.is_notifying(now()):
                await asyncio.sleep(0)  # the rest follows as soon as lookups have had their turn
                continue
            wait = self._service.next_tick(now()) - now()
            self._wake.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(max(wait, MIN_SLEEP_S), MAX_SLEEP_S)):
                    await self._wake.wait()

    def _datagram(self, data: bytes, source: SocketAddress) -> None:
        where = source[0], source[1]
        at = now()
        if not self._service.admit(data, where, at):
            return
        if self._is_at_once(data, where[0], at):
            self._do(self._service.serve(data, where, at))
            self._service.lookup_latency.observe(now() - at)
        else:
            self._backlog.add(data, where, at)

    def _is_at_once(self, data: bytes, address: str, at: float) -> bool:
        """Say whether to answer a lookup before more is read.

        While nothing waits that delays no other datagram by more than SERVE_S. What comes after
        that time is sorted.
        """
        if self._backlog.waiting or not is_lookup(data):
            return False
        if not self._at_once_since:
            self._at_once_since = at
        return at < self._at_once_since + self._slice_s(address)

    def _slice_s(self, address: str) -> float:
        """Note which source is served, and return for how long to serve without reading."""
        is_alone = address == self._last_served
        self._last_served = address
        return SERVE_ALONE_S if is_alone else SERVE_S

    def _after_reading(self) -> None:
        self._at_once_since = 0.0
        if self._backlog.waiting and not self._serving:
            self._serve()  # without a turn of the loop: nothing else waits

    def _serve_soon(self) -> None:
        if not self._serving:
            self._serving = True
            asyncio.get_running_loop().call_soon(self._serve)

    def _serve(self) -> None:
        self._serving = False  # whatever happens here
        began = at = now()
        for waiting in self._backlog.take():
            if not self._backlog.is_late(waiting, at):
                self._do(self._service.serve(waiting.data, waiting.source, at, waiting.until))
            at = now()  # the end of this one and the beginning of the next: the clock is not free
            if is_lookup(waiting.data):
                self._service.lookup_latency.observe(at - waiting.at)
            if at - began > self._slice_s(waiting.source[0]):
                break
        if self._backlog.waiting:
            self._serve_soon()

    def _do(self, actions: Iterable[Action]) -> None:
        for action in actions:
            if isinstance(action, Send):
                self._udp.send(action.datagram, action.destination)
            elif isinstance(action, Requeue):
                self._backlog.add(action.data, action.source, now(), action.deadline)
                self._serve_soon()
            elif isinstance(action, AwaitDump):
                if len(self._dumps) >= MAX_DUMPS:
                    self._service.counters["shed.look"] += 1
                    continue
                task = asyncio.create_task(self._dump(action))
                self._dumps.add(task)
                task.add_done_callback(self._dumps.discard)
            elif self._link is None or not self._link.send(action):
                self._service.counters["feed.dropped"] += 1

    async def _dump(self, wanted: AwaitDump) -> None:
        try:
            await self._service.tunnels.locate(wanted.peer, wanted.asked)
            self._do([Requeue(wanted.data, wanted.source, now() + FRESH_DUMP_S)])
        except DeviceError as error:
            self._service.counters["rejected.tunnel_unknown"] += 1
            _LOG.warning("cannot tell where a control tunnel comes from", reason=error)
