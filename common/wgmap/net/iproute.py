"""Links, addresses and routes of one network namespace, through rtnetlink."""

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
from pyroute2.netlink import NLM_F_DUMP, NLM_F_REQUEST
from pyroute2.netlink.exceptions import NetlinkDumpInterrupted, NetlinkError
from pyroute2.netlink.nlsocket import NetlinkRequest
from pyroute2.netlink.rtnl import RTM_GETROUTE
from pyroute2.netlink.rtnl.fibmsg import FR_ACT_BLACKHOLE
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from wgmap.addresses import IPAddress
from wgmap.net import sysctl
from wgmap.net.changes import ChangeListener
from wgmap.net.errors import NetworkError
from wgmap.net.routes import MAIN_TABLE, IPInterface, Route
from wgmap.net.rtnetlink import IPV6_DEFAULT_METRIC, PROTOCOL, SCOPE_LINK, SCOPE_UNIVERSE

DUMP_PAUSES_S = (0.01, 0.03, 0.1, 0.3)
SIOCGIFINDEX = 0x8933
RULE_PRIORITY = 4342
IFA_F_NODAD = 0x02
IFA_F_DADFAILED, IFA_F_DEPRECATED, IFA_F_TENTATIVE = 0x08, 0x20, 0x40
_INDEX_REQUEST = struct.Struct("=16si20x")  # ifreq: name, index
_VANISHED = {errno.ESRCH, errno.EADDRNOTAVAIL, errno.ENODEV, errno.ENETDOWN}


@dataclass(frozen=True, slots=True)
class AddressState:
    """An address of an interface; ``flags`` and ``scope`` as in ifaddrmsg (rtnetlink(7))."""

    interface: str
    address: IPInterface
    scope: int
    flags: int

    @property
    def usable(self) -> bool:
        """Whether new connections may come from it: global, checked, not running out."""
        refused = IFA_F_TENTATIVE | IFA_F_DADFAILED | IFA_F_DEPRECATED
        return self.scope == SCOPE_UNIVERSE and not self.flags & refused


class Network:
    """The network namespace of the thread that enters it; use as ``async with Network()``.

    Every method raises NetworkError with the kernel's errno.
    """

    def __init__(self) -> None:
        self._netlink = AsyncIPRoute(strict_check=True)
        self._listing = asyncio.Lock()

    async def __aenter__(self) -> Self:
        # Both sockets here: they are of the namespace in which they are made.
        await self._netlink.setup_endpoint()
        self._inet = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._netlink.close()
        self._inet.close()

    # Links

    def index(self, interface: str) -> int:
        """Return an interface's index; raises NetworkError (ENODEV).

        Asked of the kernel each time (1 us): an interface that was recreated has another one.
        """
        with _errors(f"interface {interface}"):
            request = _INDEX_REQUEST.pack(interface.encode(), 0)
            answer = fcntl.ioctl(self._inet, SIOCGIFINDEX, request)
        index: int = _INDEX_REQUEST.unpack(answer)[1]
        return index

    async def up(self, interface: str, mtu: int | None = None) -> None:
        """Set a link up, with an MTU where one is given."""
        options = {} if mtu is None else {"mtu": mtu}
        with _errors(f"{interface} up"):
            index = self.index(interface)
            await self._netlink.link("set", index=index, state="up", **options)

    async def forbid_forwarding(self, interface: str) -> None:
        """Drop what comes in by an interface and is not for this machine; idempotent.

        A routing rule, because the sysctl ``forwarding`` of an IPv6 interface does not stop
        forwarding. Rules name the interface, so they outlive it: those of ours whose interface is
        gone are removed here.
        """
        await self._forget_absent()
        for family in (socket.AF_INET, socket.AF_INET6):
            with _errors(f"rule for {interface}", {errno.EEXIST}):
                await self._netlink.rule("add", **_no_forwarding(interface, family))

    async def _forget_absent(self) -> None:
        """Remove our rules against forwarding whose interface is gone."""
        for message in await self._dump_rules():
            name = message.get_attr("FRA_IIFNAME")
            ours = message.get_attr("FRA_PROTOCOL") == PROTOCOL
            if ours and message["action"] == FR_ACT_BLACKHOLE and not self._has(name):
                with _errors(f"rule for {name}", {errno.ENOENT}):
                    await self._netlink.rule("del", **_no_forwarding(name, message["family"]))

    def _has(self, interface: str) -> bool:
        try:
            return self.index(interface) > 0
        except NetworkError as error:
            if error.errno != errno.ENODEV:
                raise
            return False

    async def _dump_rules(self) -> list[Any]:
        with _errors("list rules"):
            families = (socket.AF_INET, socket.AF_INET6)
            asks = [partial(self._netlink.rule, "dump", family=family) for family in families]
            return [message for ask in asks for message in await self._dump(ask)]

    async def _dump(self, ask: Callable[[], Awaitable[AsyncIterator[Any]]]) -> list[Any]:
        """Return a listing's messages, one listing after the other.

        The kernel gives a socket one at a time (EBUSY), and one that was cancelled continues there
        until the rest of it is read. What changes while it is listed is listed again.
        """
        async with self._listing:
            for pause_s in DUMP_PAUSES_S:
                try:
                    return [message async for message in await ask()]
                except NetlinkDumpInterrupted:
                    pass
                except NetlinkError as error:
                    if error.code != errno.EBUSY:
                        raise
                await asyncio.sleep(pause_s)
            return [message async for message in await ask()]

    # Addresses

    async def add_address(
        self, interface: str, address: IPInterface, scope: int = SCOPE_UNIVERSE
    ) -> None:
        """Add an address; no error when it is there. IPv6: usable at once (nodad)."""
        if address.version == 6:
            sysctl.allow_ipv6(interface)
        flags = {"flags": IFA_F_NODAD} if address.version == 6 else {}
        with _errors(f"add {address} to {interface}", {errno.EEXIST}):
            wanted = {**self._address(interface, address), **flags, "scope": scope}
            await self._netlink.addr("add", **wanted)

    async def delete_address(self, interface: str, address: IPInterface) -> None:
        """Delete an address; no error when it is not there."""
        with _errors(f"delete {address} from {interface}", _VANISHED):
            await self._netlink.addr("del", **self._address(interface, address))

    async def addresses(self) -> dict[str, tuple[AddressState, ...]]:
        """Return all addresses of all interfaces; those without any are left out."""
        found: dict[str, list[AddressState]] = {}
        with _errors("list addresses"):
            names = {
                link["index"]: link.get_attr("IFLA_IFNAME")
                for link in await self._dump(partial(self._netlink.link, "dump"))
            }
            for message in await self._dump(partial(self._netlink.addr, "dump")):
                # A link that came in between is in the next listing; its event is on the way.
                if (name := names.get(message["index"])) is not None:
                    found.setdefault(name, []).append(_address_state(name, message))
        return {name: tuple(states) for name, states in found.items()}

    # Routes

    async def routes(self, interface: str, table: int = MAIN_TABLE) -> list[Route]:
        """Return our routes (PROTOCOL) over an interface; the kernel filters."""
        with _errors(f"list routes of {interface}"):
            index = self.index(interface)
            families = (socket.AF_INET, socket.AF_INET6)
            dumps = [await self._dump_routes(family, index, table) for family in families]
        return [_route(interface, message) for dump in dumps for message in dump]

    async def _dump_routes(self, family: int, index: int, table: int) -> list[Any]:
        async def ask() -> AsyncIterator[Any]:
            message = rtmsg()
            message["family"], message["proto"] = family, PROTOCOL
            message["attrs"] = [["RTA_OIF", index], ["RTA_TABLE", table]]
            flags = NLM_F_REQUEST | NLM_F_DUMP
            request = NetlinkRequest(self._netlink, message, msg_type=RTM_GETROUTE, msg_flags=flags)
            await request.send()
            answers: AsyncIterator[Any] = request.response()
            return answers

        try:
            return await self._dump(ask)
        except NetlinkError as error:
            if error.code == errno.ENOENT:  # a table that was never used does not exist
                return []
            raise

    async def set_routes(
        self, interface: str, wanted: Iterable[Route], table: int = MAIN_TABLE
    ) -> bool:
        """Make our routes over an interface in a table be these; returns whether any differed."""
        want = {route.identity: route for route in wanted}
        have = {route.identity: route for route in await self.routes(interface, table)}
        changes = [("replace", want[one]) for one in want if have.get(one) != want[one]]
        changes += [("del", have[one]) for one in have if one not in want]
        for command, route in changes:
            with _errors(f"route {route.prefix}", _VANISHED if command == "del" else ()):
                await self._netlink.route(command, **self._route(route))
        return bool(changes)

    def changes(self) -> ChangeListener:
        """Listen to changes from now on; our own routes are left out."""
        return ChangeListener(PROTOCOL)

    def _route(self, route: Route) -> dict[str, Any]:
        fields = {
            "dst": str(route.prefix),
            "oif": self.index(route.interface),
            "table": route.table,
            "proto": PROTOCOL,
            "scope": SCOPE_LINK if route.prefix.version == 4 else SCOPE_UNIVERSE,
        }
        # Always given for IPv6: a deletion without it takes the first route of whatever metric.
        if metric := route.metric or (IPV6_DEFAULT_METRIC if route.prefix.version == 6 else 0):
            fields["priority"] = metric
        return fields if route.source is None else {**fields, "prefsrc": str(route.source)}

    def _address(self, interface: str, address: IPInterface) -> dict[str, Any]:
        return {
            "index": self.index(interface),
            "address": str(address.ip),
            "prefixlen": address.network.prefixlen,
        }


@contextmanager
def _errors(what: str, ignored: Container[int] = ()) -> Iterator[None]:
    try:
        yield
    except NetworkError as error:
        if error.errno not in ignored:
            raise
    except (NetlinkError, OSError) as error:
        code = error.code if isinstance(error, NetlinkError) else error.errno or errno.EIO
        if code not in ignored:
            raise NetworkError(what, code) from error


def _no_forwarding(interface: str, family: int) -> dict[str, Any]:
    # Priority 0 is the lookup of local addresses: those are reached all the same.
    return {
        "family": family,
        "priority": RULE_PRIORITY,
        "iifname": interface,
        "action": "FR_ACT_BLACKHOLE",
        "protocol": PROTOCOL,
    }


def _route(interface: str, message: Any) -> Route:
    default = "0.0.0.0" if message["family"] == socket.AF_INET else "::"
    address = ipaddress.ip_address(message.get_attr("RTA_DST") or default)
    source = message.get_attr("RTA_PREFSRC")
    metric = message.get_attr("RTA_PRIORITY") or 0
    if address.version == 6 and metric == IPV6_DEFAULT_METRIC:
        metric = 0
    return Route(
        prefix=ipaddress.ip_network((address, message["dst_len"])),
        interface=interface,
        source=None if source is None else _ip(source),
        metric=metric,
        table=message.get_attr("RTA_TABLE") or message["table"],
    )


def _ip(text: str) -> IPAddress:
    return ipaddress.ip_address(text)


def _address_state(interface: str, message: Any) -> AddressState:
    # On a link with two ends IFA_ADDRESS is the other end's and IFA_LOCAL our own.
    text = message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS")
    return AddressState(
        interface,
        ipaddress.ip_interface((text, message["prefixlen"])),
        message["scope"],
        message.get_attr("IFA_FLAGS") or message["flags"],
    )
