"""Asynchronous access to the links, addresses and routes of a network namespace, with pyroute2.

Servers and ``wgmap-agent join`` use this. The agent's daemon uses ``rtnetlink``, which is faster.
"""

import asyncio
import errno
import fcntl
import ipaddress
import socket
import struct
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Container,
    Iterable,
    Iterator,
)
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Self

from pyroute2 import AsyncIPRoute
from pyroute2.netlink.exceptions import NetlinkDumpInterrupted, NetlinkError
from pyroute2.netlink.nlsocket import NetlinkRequest
from pyroute2.netlink.rtnl.fibmsg import FR_ACT_BLACKHOLE
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from wgmap.net import netlink, sysctl
from wgmap.net import rtnetlink as rtnl
from wgmap.net.errors import NetworkError
from wgmap.net.routes import MAIN_TABLE, IPInterface, Route
from wgmap.net.rtnetlink import IPV6_DEFAULT_METRIC, PROTOCOL, SCOPE_LINK, SCOPE_UNIVERSE

DUMP_RETRY_DELAYS_S = (0.01, 0.03, 0.1, 0.3)
RULE_PRIORITY = 4342
_SIOCGIFINDEX = 0x8933
_IFREQ = struct.Struct("=16si20x")  # name, index
_FAMILIES = (socket.AF_INET, socket.AF_INET6)
_ALREADY_GONE = {errno.ESRCH, errno.EADDRNOTAVAIL, errno.ENODEV, errno.ENETDOWN}


@dataclass(frozen=True, slots=True)
class AddressState:
    """An address of an interface; ``flags`` and ``scope`` as in ifaddrmsg (rtnetlink(7))."""

    interface: str
    address: IPInterface
    scope: int
    flags: int

    @property
    def usable(self) -> bool:
        """Whether new connections may use it: global, and not tentative, failed or deprecated."""
        return self.scope == SCOPE_UNIVERSE and not self.flags & rtnl.UNUSABLE_ADDRESS


class ChangeListener:
    """Waits for changes of links, addresses and routes, except those of our own routes.

    Events are queued from the moment of construction. A caller that reads the state after that
    therefore misses no change.
    """

    def __init__(self, *, include_rules: bool = False) -> None:
        """Listen in the network namespace of the calling thread. Raises NetworkError."""
        groups = rtnl.LINK_EVENTS | rtnl.ADDRESS_EVENTS | rtnl.ROUTE_EVENTS
        if include_rules:
            groups |= rtnl.RULE_EVENTS
        with _network_errors("listening to changes"):
            self._socket = netlink.listen(socket.NETLINK_ROUTE, groups)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop listening."""
        self._socket.close()

    async def wait(self) -> None:
        """Return after the next change, or when events were lost. Raises NetworkError."""
        loop = asyncio.get_running_loop()
        with _network_errors("listening to changes", {errno.ENOBUFS, errno.EPROTO}):
            while True:
                datagram = await loop.sock_recv(self._socket, netlink.RECEIVE_BYTES)
                events = netlink.parse_frames(datagram)
                if any(rtnl.route_protocol(event) != PROTOCOL for event in events):
                    return


class Network:
    """The network namespace of the thread that enters it; use as ``async with Network()``.

    Every method raises NetworkError with the kernel's errno.
    """

    def __init__(self) -> None:
        self._netlink = AsyncIPRoute(strict_check=True)
        self._dump_lock = asyncio.Lock()

    async def __aenter__(self) -> Self:
        # A socket belongs to the namespace in which it is opened, so both are opened now.
        await self._netlink.setup_endpoint()
        self._inet = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._netlink.close()
        self._inet.close()

    def changes(self) -> ChangeListener:
        """Start listening for changes."""
        return ChangeListener()

    async def _dump(self, start: Callable[[], Awaitable[AsyncIterator[Any]]]) -> list[Any]:
        """Return the messages of a dump, and retry if the table changed meanwhile.

        The kernel runs one dump per socket at a time (EBUSY), and a cancelled dump occupies the
        socket until its rest has been read.
        """
        async with self._dump_lock:
            for delay_s in DUMP_RETRY_DELAYS_S:
                try:
                    return [message async for message in await start()]
                except NetlinkDumpInterrupted:
                    pass
                except NetlinkError as error:
                    if error.code != errno.EBUSY:
                        raise
                await asyncio.sleep(delay_s)
            return [message async for message in await start()]

    # Links

    def index(self, interface: str) -> int:
        """Return the index of an interface (ENODEV if there is none).

        It is not cached, because a recreated interface has a new index. The call takes 1 us.
        """
        with _network_errors(f"interface {interface}"):
            request = _IFREQ.pack(interface.encode(), 0)
            reply = fcntl.ioctl(self._inet, _SIOCGIFINDEX, request)
        index: int = _IFREQ.unpack(reply)[1]
        return index

    async def up(self, interface: str, mtu: int | None = None) -> None:
        """Bring a link up, and set its MTU if one is given."""
        options = {} if mtu is None else {"mtu": mtu}
        with _network_errors(f"{interface} up"):
            index = self.index(interface)
            await self._netlink.link("set", index=index, state="up", **options)

    async def forbid_forwarding(self, interface: str) -> None:
        """Drop packets that arrive on an interface and are not for this machine. Idempotent.

        This is a routing rule, because the sysctl ``forwarding`` of an IPv6 interface does not stop
        forwarding. Rules refer to an interface by name and outlive it, so our rules for interfaces
        that no longer exist are removed here.
        """
        await self._remove_stale_rules()
        for family in _FAMILIES:
            with _network_errors(f"rule for {interface}", {errno.EEXIST}):
                await self._netlink.rule("add", **_blackhole_rule(interface, family))

    async def _remove_stale_rules(self) -> None:
        for message in await self._dump_rules():
            name = message.get_attr("FRA_IIFNAME")
            is_ours = message.get_attr("FRA_PROTOCOL") == PROTOCOL
            if is_ours and message["action"] == FR_ACT_BLACKHOLE and not self._exists(name):
                with _network_errors(f"rule for {name}", {errno.ENOENT}):
                    await self._netlink.rule("del", **_blackhole_rule(name, message["family"]))

    def _exists(self, interface: str) -> bool:
        try:
            return self.index(interface) > 0
        except NetworkError as error:
            if error.errno != errno.ENODEV:
                raise
            return False

    async def _dump_rules(self) -> list[Any]:
        rules = []
        with _network_errors("list rules"):
            for family in _FAMILIES:
                rules += await self._dump(partial(self._netlink.rule, "dump", family=family))
        return rules

    # Addresses

    async def add_address(
        self, interface: str, address: IPInterface, scope: int = SCOPE_UNIVERSE
    ) -> None:
        """Add an address unless it exists. An IPv6 address is usable at once (nodad)."""
        if address.version == 6:
            sysctl.allow_ipv6(interface)
        flags = {"flags": rtnl.IFA_F_NODAD} if address.version == 6 else {}
        with _network_errors(f"add {address} to {interface}", {errno.EEXIST}):
            fields = self._address_fields(interface, address)
            await self._netlink.addr("add", **fields, **flags, scope=scope)

    async def delete_address(self, interface: str, address: IPInterface) -> None:
        """Delete an address if it exists."""
        with _network_errors(f"delete {address} from {interface}", _ALREADY_GONE):
            await self._netlink.addr("del", **self._address_fields(interface, address))

    async def addresses(self) -> dict[str, tuple[AddressState, ...]]:
        """Return all addresses by interface. Interfaces without an address are left out."""
        by_interface: dict[str, list[AddressState]] = {}
        with _network_errors("list addresses"):
            names = {
                link["index"]: link.get_attr("IFLA_IFNAME")
                for link in await self._dump(partial(self._netlink.link, "dump"))
            }
            for message in await self._dump(partial(self._netlink.addr, "dump")):
                # A link created between the two dumps is skipped. Its event causes another call.
                if (name := names.get(message["index"])) is not None:
                    by_interface.setdefault(name, []).append(_parse_address(name, message))
        return {name: tuple(states) for name, states in by_interface.items()}

    def _address_fields(self, interface: str, address: IPInterface) -> dict[str, Any]:
        return {
            "index": self.index(interface),
            "address": str(address.ip),
            "prefixlen": address.network.prefixlen,
        }

    # Routes

    async def routes(self, interface: str, table: int = MAIN_TABLE) -> list[Route]:
        """Return our routes (PROTOCOL) through an interface. The kernel does the filtering."""
        with _network_errors(f"list routes of {interface}"):
            index = self.index(interface)
            dumps = [await self._dump_routes(family, index, table) for family in _FAMILIES]
        return [_parse_route(interface, message) for dump in dumps for message in dump]

    async def _dump_routes(self, family: int, index: int, table: int) -> list[Any]:
        async def start() -> AsyncIterator[Any]:
            message = rtmsg()
            message["family"] = family
            message["proto"] = PROTOCOL
            message["attrs"] = [["RTA_OIF", index], ["RTA_TABLE", table]]
            request = NetlinkRequest(
                self._netlink,
                message,
                msg_type=rtnl.RTM_GETROUTE,
                msg_flags=netlink.NLM_F_REQUEST | netlink.NLM_F_DUMP,
            )
            await request.send()
            replies: AsyncIterator[Any] = request.response()
            return replies

        try:
            return await self._dump(start)
        except NetlinkError as error:
            if error.code == errno.ENOENT:  # A table that was never used does not exist.
                return []
            raise

    async def set_routes(
        self, interface: str, wanted: Iterable[Route], table: int = MAIN_TABLE
    ) -> bool:
        """Replace our routes through an interface in one table; return whether any changed."""
        desired = {route.identity: route for route in wanted}
        current = {route.identity: route for route in await self.routes(interface, table)}
        changes = [("replace", new) for key, new in desired.items() if current.get(key) != new]
        changes += [("del", old) for key, old in current.items() if key not in desired]
        for command, route in changes:
            ignored = _ALREADY_GONE if command == "del" else ()
            with _network_errors(f"route {route.prefix}", ignored):
                await self._netlink.route(command, **self._route_fields(route))
        return bool(changes)

    def _route_fields(self, route: Route) -> dict[str, Any]:
        fields = {
            "dst": str(route.prefix),
            "oif": self.index(route.interface),
            "table": route.table,
            "proto": PROTOCOL,
            "scope": SCOPE_LINK if route.prefix.version == 4 else SCOPE_UNIVERSE,
        }
        # IPv6 always needs a metric: without one, a deletion removes the first route of any metric.
        if metric := route.metric or (IPV6_DEFAULT_METRIC if route.prefix.version == 6 else 0):
            fields["priority"] = metric
        if route.source is not None:
            fields["prefsrc"] = str(route.source)
        return fields


@contextmanager
def _network_errors(operation: str, ignored: Container[int] = ()) -> Iterator[None]:
    """Convert errors to NetworkError, and suppress those whose errno is in ``ignored``."""
    try:
        yield
    except NetworkError as error:
        if error.errno not in ignored:
            raise
    except (NetlinkError, OSError) as error:
        code = error.code if isinstance(error, NetlinkError) else error.errno or errno.EIO
        if code not in ignored:
            raise NetworkError(operation, code) from error


def _blackhole_rule(interface: str, family: int) -> dict[str, Any]:
    # Local addresses stay reachable, because the rule that looks them up has priority 0.
    return {
        "family": family,
        "priority": RULE_PRIORITY,
        "iifname": interface,
        "action": "FR_ACT_BLACKHOLE",
        "protocol": PROTOCOL,
    }


def _parse_route(interface: str, message: Any) -> Route:
    default = "0.0.0.0" if message["family"] == socket.AF_INET else "::"
    address = ipaddress.ip_address(message.get_attr("RTA_DST") or default)
    source = message.get_attr("RTA_PREFSRC")
    metric = message.get_attr("RTA_PRIORITY") or 0
    if address.version == 6 and metric == IPV6_DEFAULT_METRIC:
        metric = 0
    return Route(
        prefix=ipaddress.ip_network((address, message["dst_len"])),
        interface=interface,
        source=None if source is None else ipaddress.ip_address(source),
        metric=metric,
        table=message.get_attr("RTA_TABLE") or message["table"],
    )


def _parse_address(interface: str, message: Any) -> AddressState:
    # On a point-to-point link IFA_ADDRESS is the remote address, and IFA_LOCAL is ours.
    text = message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS")
    return AddressState(
        interface,
        ipaddress.ip_interface((text, message["prefixlen"])),
        message["scope"],
        message.get_attr("IFA_FLAGS") or message["flags"],
    )
