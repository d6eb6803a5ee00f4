"""The only place that calls the core: events go in, replies and effects come out.

Replies leave at once. The devices come later, for they would take the processor from whoever waits
for a reply: one task applies effects in their order, reads devices and has all compared.

An exception is a fault of ours and ends the process. Tunnels carry on, and the next start is a
comparison.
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

LATER_S = 0.005  # from a reply until the devices get what nobody waits for
SETTLE_S = 0.01  # a change of the kernel's state is followed by others
ROUTES_S = 1.0  # between two looks at the underlay while other programs change routes all day
COMPARE_S = 60.0  # at the latest
HAND_OVER_S = 2.0  # a first contact takes milliseconds; without an answer packets wait in vain
BATCH = 64  # packets or messages that are read before others get their turn
GONE = {errno.ENODEV, errno.EBADFD}
_address = lru_cache(64)(IPv6Address)  # of map servers: a packet waits while it is read
T = TypeVar("T")

log = Log("agent")


class End(Enum):
    """Why a loop ended."""

    STOPPED = "stopped"
    RELOADED = "another configuration"
    LOST = "an interface is gone"


class Loop:
    """Runs one core on this host."""

    def __init__(self, config: AgentConfig, store: Store, tun: Tun) -> None:
        """``tun`` outlives it: meanwhile the kernel keeps packets there."""
        self._config, self._store, self.tun = config, store, tun
        self._end: asyncio.Future[End] = asyncio.get_running_loop().create_future()
        self._timer: asyncio.TimerHandle | None = None
        self._due = asyncio.Event()  # effects are to be taken
        self._applying = asyncio.Lock()
        self._routes: dict[
            object, StateChange
        ] = {}  # new ones that wait until the devices are changed
        self._changed, self._looked_at = Changed.NOTHING, 0.0
        self._compare_at = self._read_at = now() + COMPARE_S  # the next look; the next at all of it

    async def open(self, stack: AsyncExitStack) -> None:
        """Open all else, which ``stack`` closes, and tell a core of it; WgmapError, OSError."""
        config, store = self._config, self._store
        names, mark = desired.names(config), config.underlay.fwmark
        control_key, data_key = store.control_key(), store.data_key()
        self._wireguard = WireGuard((control_key, data_key))
        await self._wireguard.open(stack, await probe.choose(), names)
        self._kernel = stack.enter_context(closing(Kernel(names, config.table)))
        control = udp.open_socket(IPv6Address("::"), LISP_PORT, names[Interface.CONTROL])
        self._control = stack.enter_context(control)
        self._packets = stack.enter_context(PacketSocket(names[Interface.DATA]))
        self._data_ports: dict[int, DataPort] = {}
        for version, family in FAMILIES.items():
            with suppress(OSError):  # a host without IPv6
                port = stack.enter_context(closing(DataPort(family, config.data.port, mark)))
                self._data_ports[version] = port
        who = desired.identity(config, control_key.public, data_key.public)
        saved = self._saved = store.load(f"{control_key.public} {who.instance}")
        self._look = partial(
            desired.base_state, config, who, control_key.public, self._kernel, saved
        )
        self._underlay, self._base = self._look()
        self._servers = saved.servers  # that ``_base`` was made for
        rng = random.Random()  # noqa: S311  # jitter and nonces; tunnels authenticate
        settings, epoch = desired.settings(config), wall_time() - now()
        key_since = store.written_at(DATA_KEY)
        common = Common(who, settings, rng, epoch, saved, self._underlay, store.problems, key_since)
        self.agent, self._counters = Agent(common, data_key, self._base), common.counters
        devices = {name: await one.read() for name, one in self._wireguard.devices.items()}
        self.agent.start(now(), self._kernel.read(), devices)
        if (new := store.next_key()) is not None:
            self.rotate(new)
        self.names = Names(config, self._control_addresses, store.problems)
        stack.callback(self.names.close)

    async def run(self) -> End:
        """Run until ``end``; raises what is a fault of ours."""
        loop, agent = asyncio.get_running_loop(), self.agent
        loop.set_exception_handler(self._crash)
        await self.apply()  # the first replies need the control tunnel
        take = partial(self._control.recvfrom, MAX_DATAGRAM)
        readers: dict[Any, Callable[[], None]] = {
            self.tun: partial(self._read, self.tun.take, agent.packet),
            self._control: partial(self._read, take, self._datagram, is_remote=True),
            **dict.fromkeys(self._kernel.events, self._note_changes),
        }
        for port in self._data_ports.values():
            readers[port.socket] = partial(
                self._read, port.receive, lambda at, one: agent.early(at, *one), is_remote=True
            )
        for source, read in readers.items():
            loop.add_reader(source, read)
        try:
            async with asyncio.TaskGroup() as tasks:
                worker = tasks.create_task(self._work())
                self.flush()
                if await self._end is End.RELOADED:
                    await self._hand_over()
                await self.apply()  # packets too: they may have come out of the TUN a moment ago
                self._store.save(self._saved)
                worker.cancel()
            return self._end.result()
        finally:
            loop.set_exception_handler(tcp_listener.on_loop_exception)
            for source in readers:
                loop.remove_reader(source)
            if self._timer is not None:
                self._timer.cancel()

    def end(self, why: End) -> None:
        """End the loop; the first reason counts."""
        if not self._end.done():
            self._end.set_result(why)

    async def _hand_over(self) -> None:
        """Leave new packets in the TUN for the next agent; those that wait here find their way."""
        asyncio.get_running_loop().remove_reader(self.tun)
        for _ in range(int(HAND_OVER_S / SETTLE_S)):
            if not self.agent.status(now()).counters["now.queued_packets"]:
                break
            await asyncio.sleep(SETTLE_S)

    def _crash(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """End with an exception out of any callback or task, but not for want of descriptors."""
        error = context.get("exception")
        if "accept" in context["message"]:
            tcp_listener.on_loop_exception(loop, context)
        elif isinstance(error, Exception) and not self._end.done():
            self._end.set_exception(error)

    def rotate(self, secret: PrivateKey) -> None:
        """Replace the data key by one that is on disk."""
        self._wireguard.keys[secret.public] = secret
        self.agent.rotate(now(), secret)
        self.flush()

    def _control_addresses(self) -> list[IPv6Address]:
        return [one.info.control_address for one in self.agent.servers(now())]

    def _read(
        self,
        take: Callable[[], T | None],
        event: Callable[[float, T], None],
        *,
        is_remote: bool = False,
    ) -> None:
        """Hand the core what is there; ``is_remote``: from other hosts."""
        is_answered = is_remote
        try:
            for _ in range(BATCH):
                found = take()
                if found is None:
                    break
                event(now(), found)
                is_answered |= self._send(self.agent.replies(now()))
        except BlockingIOError:
            pass  # nothing is left
        except OSError as error:
            self._counters["read_failed"] += 1
            if error.errno in GONE:
                self.end(End.LOST)
        self._wake(LATER_S if is_answered else 0.0)

    def _datagram(self, at: float, received: tuple[bytes, tuple[Any, ...]]) -> None:
        """Take in what a map server sent: nobody else on its host can have its port."""
        data, (address, port, *_) = received
        if port == LISP_PORT:
            self.agent.datagram(at, _address(address), data)

    def flush(self) -> None:
        """Follow an event: replies leave at once, the rest when they and their answers have."""
        self._wake(LATER_S if self._send(self.agent.replies(now())) else 0.0)

    def _wake(self, wait: float) -> None:
        """Have the core do what is due after so long, unless that is to be earlier."""
        loop = asyncio.get_running_loop()
        if self._timer is None or loop.time() + wait < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = loop.call_later(wait, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self.agent.timer(now())
        self._send(self.agent.replies(now()))
        self._due.set()
        self._wake(self.agent.deadline() - now())

    def _send(self, replies: Replies) -> bool:
        """Send what somebody waits for; return whether there was anything."""
        for change in replies.lost:
            self._routes.pop(change.name, None)  # or it would come after its own removal
            with self._trying(change):
                self._kernel.apply(change)
        for packet in replies.deliver:
            self._try("delivered_packets", self.tun.write, packet)
        # The kernel answers a SYN at once. After the end what is in the TUN is the next agent's.
        if replies.deliver and not self._end.done():
            self._read(self.tun.take, self.agent.packet, is_remote=True)
        for endpoint, message in replies.early:
            if port := self._data_ports.get(endpoint.address.version):
                self._try("early_messages", port.send, endpoint, message())
        for address, data in replies.datagrams:
            self._try("datagrams", self._control.sendto, data, (str(address), LISP_PORT))
        for error in replies.errors:
            self._try("icmp_errors", send_error, *error)
        return bool(replies.early or replies.deliver or replies.datagrams or replies.errors)

    def _try(self, what: str, send: Callable[..., object], *arguments: object) -> None:
        """Send one thing; where the host can't, it counts as lost on its way."""
        try:
            send(*arguments)
        except OSError:
            self._counters[f"send_failed_{what}"] += 1

    def _note_changes(self) -> None:
        """Have the state compared that other programs have changed."""
        if changed := self._kernel.changed():
            self._compare_soon(changed)

    def _compare_soon(self, changed: Changed) -> None:
        self._changed = max(self._changed, changed)
        wait = SETTLE_S
        if changed is Changed.FOREIGN_ROUTES:
            wait = max(wait, self._looked_at + ROUTES_S - now())
        self._compare_at = min(self._compare_at, now() + wait)
        asyncio.get_running_loop().call_later(wait, self._due.set)

    async def _work(self) -> NoReturn:
        """Do everything that may wait, one after the other."""
        while True:
            await self._due.wait()
            self._due.clear()
            if self._compare_at <= now():
                await self._compare()
            await self.apply()
            self._wake(self.agent.deadline() - now())

    async def _compare(self) -> None:
        """Tell the core of what other programs have changed."""
        is_whole = self._changed is not Changed.FOREIGN_ROUTES or self._read_at <= now()
        if is_whole:
            self._read_at = now() + COMPARE_S
        self._changed, self._looked_at, self._compare_at = Changed.NOTHING, now(), self._read_at
        try:
            underlay, base = self._look()
            self._base.clear()
            self._base.update(base)
            if underlay != self._underlay:
                log.info("underlay", addresses=",".join(map(str, underlay)) or "none")
                self._underlay = underlay
                self.agent.addresses(now(), underlay)
                self.flush()
            if is_whole:
                # In a thread: a host with thousands of routes has packets that wait.
                async with self._applying:
                    state = await asyncio.to_thread(self._kernel.read)
                    self.agent.on_kernel_state(now(), state, KINDS)
        except NetworkError as error:
            log.warning("the kernel's state cannot be read", reason=error)
            self._compare_at = self._read_at = now() + ROUTES_S
            if error.errno in GONE:
                self.end(End.LOST)

    async def apply(self) -> None:
        """Apply the core's pending output to the kernel, the devices and the disk."""
        async with self._applying:
            asked = now()  # for dumps too: they show nothing that the core decides after this
            effects = self.agent.effects(asked)
            self._routes = {change.name: change for change in effects.routes}
            for change in effects.changes:
                await self._change(change)
            for packet in effects.packets:
                self._try("tunnel_packets", self._packets.send_packet, packet)
            for change in tuple(self._routes.values()):
                await self._change(change)
            if effects.save is not None:
                self._store.save(effects.save)
            if self._servers != self._saved.servers:  # each has a relay address, and a route
                self._servers = self._saved.servers
                self._compare_soon(Changed.STATE)
            with self._trying():
                if effects.wake:
                    await self._wireguard.wake(effects.wake)
                for interface in effects.poll:
                    state = await self._wireguard.devices[interface].read()
                    self.agent.on_device_dump(now(), asked, interface, state)
                    self.flush()

    async def _change(self, change: StateChange) -> None:
        with self._trying(change):
            if change.kind is Kind.FIREWALL:  # it runs a program
                await asyncio.to_thread(self._kernel.apply, change)
            elif change.kind in KINDS:
                self._kernel.apply(change)
            else:
                await self._wireguard.apply(change)
            log.debug("set", kind=change.kind, name=change.name, value=change.new)
            if isinstance(change.new, DeviceEntry) and change.name is Interface.DATA:
                self._store.use_next_key(change.new.key)

    @contextmanager
    def _trying(self, change: StateChange | None = None) -> Iterator[None]:
        """Tell the core of a change that is refused: it is a difference again."""
        try:
            yield
        except (NetworkError, DeviceError) as error:
            if change is not None:
                self._counters["change_failed"] += 1
                self.agent.failed(now(), change, str(error))
            if error.errno in GONE:
                self.end(End.LOST)
