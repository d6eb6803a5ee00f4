"""The agent's event loop: it passes events to the core and carries out the core's output.

Replies (packets and messages) are sent at once. Effects (changes of devices, routes and the disk)
are applied slightly later, so that they do not take the processor from an application that waits
for a reply. One task applies effects in order, dumps the devices and rereads the kernel's state.
"Early" messages carry packets between two agents while their tunnel is not up yet.

An unexpected exception is a bug and ends the process. The tunnels stay up, and the next start
reconciles them.
"""

import asyncio
import errno
import random
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from enum import Enum
from functools import lru_cache, partial
from ipaddress import IPv6Address
from typing import Any, NoReturn, TypeVar

from wgmap.addresses import Endpoint
from wgmap.clock import now
from wgmap.daemon import tcp_listener
from wgmap.daemon.log import Log
from wgmap.lisp.codec import MAX_DATAGRAM
from wgmap.lisp.messages import LISP_PORT
from wgmap.net import udp
from wgmap.net.errors import NetworkError
from wgmap.wg import probe
from wgmap.wg.device import DeviceError
from wgmap.wg.keys import PrivateKey
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.agent import Agent
from wgmap_agent.core.types import Common, DeviceEntry, Interface, Kind, Replies, StateChange
from wgmap_agent.host import desired
from wgmap_agent.host.dataport import DataPort
from wgmap_agent.host.dns import Names
from wgmap_agent.host.kernel import FAMILIES, KINDS, Changed, Kernel
from wgmap_agent.host.packets import PacketSocket, Tun, send_error
from wgmap_agent.host.store import DATA_KEY, Store, wall_time
from wgmap_agent.host.wireguard import WireGuard

EFFECTS_DELAY_S = 0.005  # from a reply until the effects are applied
SETTLE_S = 0.01  # from a kernel event until the state is read, because events come in bursts
# The shortest time between two scans of the underlay while other programs keep changing routes.
MIN_SCAN_INTERVAL_S = 1.0
FULL_READ_INTERVAL_S = 60.0  # between two reads of the whole state, even without events
DRAIN_TIMEOUT_S = 2.0  # for queued packets before a reload; a first contact takes milliseconds
BATCH_SIZE = 64  # packets or messages that are read from one source before other work may run
INTERFACE_GONE = {errno.ENODEV, errno.EBADFD}
_parse_address = lru_cache(64)(IPv6Address)  # Cached, because a first packet waits for it.
T = TypeVar("T")

log = Log("agent")


class End(Enum):
    """The reason why a loop ended."""

    STOPPED = "stopped"
    RELOADED = "another configuration"
    LOST = "an interface is gone"


class Loop:
    """Runs one instance of the core on this host. A reload replaces it with a new one."""

    def __init__(self, config: AgentConfig, store: Store, tun: Tun) -> None:
        """``tun`` outlives the loop, so that the kernel queues packets between two loops."""
        self._config = config
        self._store = store
        self.tun = tun
        self._end: asyncio.Future[End] = asyncio.get_running_loop().create_future()
        self._timer: asyncio.TimerHandle | None = None
        self._work_due = asyncio.Event()  # wakes the worker task
        self._apply_lock = asyncio.Lock()
        self._pending_routes: dict[object, StateChange] = {}  # to set after the devices
        self._changed = Changed.NOTHING  # by other programs, since the last scan
        self._last_scan_at = 0.0
        self._next_full_read_at = now() + FULL_READ_INTERVAL_S
        self._next_scan_at = self._next_full_read_at

    async def open(self, stack: AsyncExitStack) -> None:
        """Open devices and sockets, which ``stack`` closes, and start the core.

        Raises WgmapError or OSError.
        """
        config = self._config
        store = self._store
        interface_names = desired.names(config)
        control_key = store.control_key()
        data_key = store.data_key()
        self._wireguard = WireGuard((control_key, data_key))
        await self._wireguard.open(stack, await probe.choose(), interface_names)
        self._kernel = stack.enter_context(closing(Kernel(interface_names, config.table)))
        self._open_sockets(stack)

        identity = desired.identity(config, control_key.public, data_key.public)
        saved = store.load(f"{control_key.public} {identity.instance}")
        self._saved = saved
        self._compute_base = partial(
            desired.base_state, config, identity, control_key.public, self._kernel, saved
        )
        self._underlay, self._base = self._compute_base()
        self._servers = saved.servers  # as of the last computation of the base state
        rng = random.Random()  # noqa: S311  # jitter and nonces; tunnels authenticate
        settings = desired.settings(config)
        epoch = wall_time() - now()  # the wall time at which ``now`` was 0
        key_since = store.written_at(DATA_KEY)
        common = Common(
            identity, settings, rng, epoch, saved, self._underlay, store.problems, key_since
        )
        self.agent = Agent(common, data_key, self._base)
        self._counters = common.counters

        devices = {name: await device.read() for name, device in self._wireguard.devices.items()}
        self.agent.start(now(), self._kernel.read(), devices)
        if (next_key := store.next_key()) is not None:
            self.rotate(next_key)
        self.names = Names(config, self._control_addresses, store.problems)
        stack.callback(self.names.close)

    def _open_sockets(self, stack: AsyncExitStack) -> None:
        config = self._config
        control = udp.open_socket(IPv6Address("::"), LISP_PORT, config.control.interface)
        self._control = stack.enter_context(control)
        self._packets = stack.enter_context(PacketSocket(config.data.interface))
        self._data_ports: dict[int, DataPort] = {}  # by IP version
        for version, family in FAMILIES.items():
            with suppress(OSError):  # The host may have no IPv6.
                port = DataPort(family, config.data.port, config.underlay.fwmark)
                self._data_ports[version] = stack.enter_context(closing(port))

    async def run(self) -> End:
        """Run until ``end`` is called, and return its reason. Any exception is a bug."""
        loop = asyncio.get_running_loop()
        agent = self.agent
        loop.set_exception_handler(self._on_exception)
        await self.apply()  # The first replies need the control tunnel.
        receive = partial(self._control.recvfrom, MAX_DATAGRAM)
        readers: dict[Any, Callable[[], None]] = {
            self.tun: partial(self._read, self.tun.take, agent.packet),
            self._control: partial(self._read, receive, self._on_datagram, is_remote=True),
            **dict.fromkeys(self._kernel.events, self._on_kernel_event),
        }
        for port in self._data_ports.values():
            readers[port.socket] = partial(self._read, port.receive, self._on_early, is_remote=True)
        for source, read in readers.items():
            loop.add_reader(source, read)
        try:
            async with asyncio.TaskGroup() as tasks:
                worker = tasks.create_task(self._work())
                self.flush()
                if await self._end is End.RELOADED:
                    await self._drain_queued_packets()
                await self.apply()  # This includes packets that were just read from the TUN.
                self._store.save(self._saved)
                worker.cancel()
            return self._end.result()
        finally:
            loop.set_exception_handler(tcp_listener.on_loop_exception)
            for source in readers:
                loop.remove_reader(source)
            if self._timer is not None:
                self._timer.cancel()

    def end(self, reason: End) -> None:
        """End the loop. Only the first reason counts."""
        if not self._end.done():
            self._end.set_result(reason)

    async def _drain_queued_packets(self) -> None:
        """Stop reading the TUN, and wait until the core has sent the packets that it queued."""
        asyncio.get_running_loop().remove_reader(self.tun)
        for _ in range(int(DRAIN_TIMEOUT_S / SETTLE_S)):
            if not self.agent.status(now()).counters["now.queued_packets"]:
                break
            await asyncio.sleep(SETTLE_S)

    def _on_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """End the loop with an exception from any callback or task, except a failed accept."""
        error = context.get("exception")
        if "accept" in context["message"]:
            tcp_listener.on_loop_exception(loop, context)
        elif isinstance(error, Exception) and not self._end.done():
            self._end.set_exception(error)

    def rotate(self, secret: PrivateKey) -> None:
        """Replace the data key. The new key must already be on disk."""
        self._wireguard.keys[secret.public] = secret
        self.agent.rotate(now(), secret)
        self.flush()

    def _control_addresses(self) -> list[IPv6Address]:
        return [server.info.control_address for server in self.agent.servers(now())]

    def _read(
        self,
        receive: Callable[[], T | None],
        handler: Callable[[float, T], None],
        *,
        is_remote: bool = False,
    ) -> None:
        """Pass a batch of input to the core. ``is_remote`` marks input from other hosts."""
        is_reply_awaited = is_remote
        try:
            for _ in range(BATCH_SIZE):
                item = receive()
                if item is None:
                    break
                handler(now(), item)
                is_reply_awaited |= self._send(self.agent.replies(now()))
        except BlockingIOError:
            pass  # The source is empty.
        except OSError as error:
            self._counters["read_failed"] += 1
            if error.errno in INTERFACE_GONE:
                self.end(End.LOST)
        self._set_timer(EFFECTS_DELAY_S if is_reply_awaited else 0.0)

    def _on_datagram(self, at: float, received: tuple[bytes, tuple[Any, ...]]) -> None:
        """Pass a LISP message to the core if it comes from the LISP port.

        Other programs on a map server's host share its address, but cannot send from that port.
        """
        data, (address, port, *_) = received
        if port == LISP_PORT:
            self.agent.datagram(at, _parse_address(address), data)

    def _on_early(self, at: float, received: tuple[Endpoint, bytes]) -> None:
        source, data = received
        self.agent.early(at, source, data)

    def flush(self) -> None:
        """Send the core's replies now, and schedule its effects. Call this after each event."""
        self._set_timer(EFFECTS_DELAY_S if self._send(self.agent.replies(now())) else 0.0)

    def _set_timer(self, delay_s: float) -> None:
        """Run the core's timer after a delay, unless it is already set to run earlier."""
        loop = asyncio.get_running_loop()
        if self._timer is None or loop.time() + delay_s < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = loop.call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self.agent.timer(now())
        self._send(self.agent.replies(now()))
        self._work_due.set()
        self._set_timer(self.agent.deadline() - now())

    def _send(self, replies: Replies) -> bool:
        """Send the core's replies; return whether there were any packets or messages."""
        # Routes into lost sessions are removed first, or answers to these packets would use them.
        for change in replies.lost:
            self._pending_routes.pop(change.name, None)  # Else it would be set after its removal.
            with self._report_failure(change):
                self._kernel.apply(change)
        for packet in replies.deliver:
            self._try_send("delivered_packets", self.tun.write, packet)
        # The kernel answers a SYN at once, so read the TUN now. Once the loop is ending, new
        # packets are left there for the next one.
        if replies.deliver and not self._end.done():
            self._read(self.tun.take, self.agent.packet, is_remote=True)
        for endpoint, message in replies.early:
            if port := self._data_ports.get(endpoint.address.version):
                self._try_send("early_messages", port.send, endpoint, message())
        for address, data in replies.datagrams:
            self._try_send("datagrams", self._control.sendto, data, (str(address), LISP_PORT))
        for error in replies.errors:
            self._try_send("icmp_errors", send_error, *error)
        return bool(replies.early or replies.deliver or replies.datagrams or replies.errors)

    def _try_send(self, kind: str, send: Callable[..., object], *arguments: object) -> None:
        """Send one packet or message. A failure is counted, and treated as packet loss."""
        try:
            send(*arguments)
        except OSError:
            self._counters[f"send_failed_{kind}"] += 1

    def _on_kernel_event(self) -> None:
        if changed := self._kernel.changed():
            self._schedule_scan(changed)

    def _schedule_scan(self, changed: Changed) -> None:
        self._changed = max(self._changed, changed)
        delay_s = SETTLE_S
        if changed is Changed.FOREIGN_ROUTES:
            delay_s = max(delay_s, self._last_scan_at + MIN_SCAN_INTERVAL_S - now())
        self._next_scan_at = min(self._next_scan_at, now() + delay_s)
        asyncio.get_running_loop().call_later(delay_s, self._work_due.set)

    async def _work(self) -> NoReturn:
        """Run all operations that may block, one at a time."""
        while True:
            await self._work_due.wait()
            self._work_due.clear()
            if self._next_scan_at <= now():
                await self._scan()
            await self.apply()
            self._set_timer(self.agent.deadline() - now())

    async def _scan(self) -> None:
        """Recompute the base state, and pass the kernel's state to the core.

        If only other programs' routes have changed, just the underlay is read.
        """
        is_full_read = (
            self._changed is not Changed.FOREIGN_ROUTES or self._next_full_read_at <= now()
        )
        if is_full_read:
            self._next_full_read_at = now() + FULL_READ_INTERVAL_S
        self._changed = Changed.NOTHING
        self._last_scan_at = now()
        self._next_scan_at = self._next_full_read_at
        try:
            underlay, base = self._compute_base()
            self._base.clear()
            self._base.update(base)
            if underlay != self._underlay:
                log.info("underlay", addresses=",".join(map(str, underlay)) or "none")
                self._underlay = underlay
                self.agent.addresses(now(), underlay)
                self.flush()
            if is_full_read:
                # This runs in a thread, or thousands of routes would delay packets.
                async with self._apply_lock:
                    state = await asyncio.to_thread(self._kernel.read)
                    self.agent.on_kernel_state(now(), state, KINDS)
        except NetworkError as error:
            log.warning("the kernel's state cannot be read", reason=error)
            self._next_full_read_at = now() + MIN_SCAN_INTERVAL_S
            self._next_scan_at = self._next_full_read_at
            if error.errno in INTERFACE_GONE:
                self.end(End.LOST)

    async def apply(self) -> None:
        """Apply the core's pending output to the kernel, the devices and the disk."""
        async with self._apply_lock:
            # The dumps below are dated to this moment, because they reflect no later decision.
            started_at = now()
            effects = self.agent.effects(started_at)
            self._pending_routes = {change.name: change for change in effects.routes}
            for change in effects.changes:
                await self._apply_change(change)
            for packet in effects.packets:
                self._try_send("tunnel_packets", self._packets.send_packet, packet)
            for change in tuple(self._pending_routes.values()):
                await self._apply_change(change)
            if effects.save is not None:
                self._store.save(effects.save)
            if self._servers != self._saved.servers:  # Each server needs a relay address and route.
                self._servers = self._saved.servers
                self._schedule_scan(Changed.STATE)
            with self._report_failure():
                if effects.wake:  # These peers get their endpoint set again, and a keepalive.
                    await self._wireguard.wake(effects.wake)
                for interface in effects.poll:
                    state = await self._wireguard.devices[interface].read()
                    self.agent.on_device_dump(now(), started_at, interface, state)
                    self.flush()

    async def _apply_change(self, change: StateChange) -> None:
        with self._report_failure(change):
            if change.kind is Kind.FIREWALL:  # This runs nft.
                await asyncio.to_thread(self._kernel.apply, change)
            elif change.kind in KINDS:
                self._kernel.apply(change)
            else:
                await self._wireguard.apply(change)
            log.debug("set", kind=change.kind, name=change.name, value=change.new)
            if isinstance(change.new, DeviceEntry) and change.name is Interface.DATA:
                self._store.use_next_key(change.new.key)

    @contextmanager
    def _report_failure(self, change: StateChange | None = None) -> Iterator[None]:
        """Report a refused change to the core, which retries it. End if an interface is gone."""
        try:
            yield
        except (NetworkError, DeviceError) as error:
            if change is not None:
                self._counters["change_failed"] += 1
                self.agent.failed(now(), change, str(error))
            if error.errno in INTERFACE_GONE:
                self.end(End.LOST)
