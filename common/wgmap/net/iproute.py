"""Manages interfaces, addresses, routes, policy rules and tc redirects, with pyroute2."""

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
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from ipaddress import ip_network
from typing import Any, Self

from pyroute2 import AsyncIPRoute
from pyroute2.netlink import rtnl
from pyroute2.netlink.exceptions import NetlinkDumpInterrupted, NetlinkError
from pyroute2.netlink.nlsocket import NetlinkRequest
from pyroute2.netlink.rtnl import ifaddrmsg
from pyroute2.netlink.rtnl.ifinfmsg import IFF_RUNNING, IFF_UP
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.net import netlink, sysctl, tc
from wgmap.net.errors import NetworkError, suppress_errno
from wgmap.net.routes import (
    LOCAL_TABLE,
    MAIN_TABLE,
    PROTOCOL,
    SCOPE_UNIVERSE,
    Address,
    IPInterface,
    Link,
    Redirect,
    Route,
    Rule,
    RuleAction,
)
from wgmap.net.udp import FAMILIES

DUMP_RETRY_DELAYS_S = (0.01, 0.03, 0.1, 0.3)
RULE_PRIORITY = 4342
_HOST_SCOPE = 254  # RT_SCOPE_HOST
_ANY_SCOPE = 255  # RT_SCOPE_NOWHERE; in a deletion it matches every route
_IPV6_DEFAULT_METRIC = 1024
_SIOCGIFINDEX = 0x8933
_IFREQ = struct.Struct("=16si20x")  # name, index
_ALREADY_GONE = {errno.ESRCH, errno.EADDRNOTAVAIL, errno.ENODEV, errno.ENETDOWN}
_NOT_PREFERRED = ifaddrmsg.IFA_F_DADFAILED | ifaddrmsg.IFA_F_DEPRECATED | ifaddrmsg.IFA_F_TENTATIVE
_ALL_BITS = 0xFFFFFFFF  # as a mask; as the value of an attribute it means "not set"
_ROUTE_PROTOCOL_OFFSET = 5  # in struct rtmsg
_ADDRESS_EVENTS = rtnl.RTMGRP_IPV4_IFADDR | rtnl.RTMGRP_IPV6_IFADDR
_ROUTE_EVENTS = rtnl.RTMGRP_IPV4_ROUTE | rtnl.RTMGRP_IPV6_ROUTE
_RULE_EVENTS = rtnl.RTMGRP_IPV4_RULE | rtnl.RTMGRP_IPV6_RULE


def route_protocol(event: netlink.Frame) -> int | None:
    """Return the routing protocol (RTPROT_*) in a netlink route event; None for other events.

    The rest is not decoded, because a routing daemon can cause thousands of events a second.
    """
    is_route = event.kind in {rtnl.RTM_NEWROUTE, rtnl.RTM_DELROUTE}
    if is_route and len(event.body) > _ROUTE_PROTOCOL_OFFSET:
        return event.body[_ROUTE_PROTOCOL_OFFSET]
    return None


class ChangeListener:
    """Waits for changes of links, addresses and routes, except those of our own routes.

    Events are queued from the moment of construction. A caller that reads the state after that
    therefore misses no change.
    """

    def __init__(self, *, include_rules: bool = False, include_filters: bool = False) -> None:
        """Listen in the network namespace of the calling thread. Raises NetworkError."""
        groups = rtnl.RTMGRP_LINK | _ADDRESS_EVENTS | _ROUTE_EVENTS
        if include_rules:
            groups |= _RULE_EVENTS
        if include_filters:
            groups |= rtnl.RTMGRP_TC
        with _network_errors("listening to changes"):
            self.socket = netlink.listen(socket.NETLINK_ROUTE, groups)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop listening."""
        self.socket.close()

    async def wait(self) -> None:
        """Wait for a link, address or route change, or for lost events. Raises NetworkError."""
        loop = asyncio.get_running_loop()
        with _network_errors("listening to changes", {errno.ENOBUFS, errno.EPROTO}):
            while True:
                datagram = await loop.sock_recv(self.socket, netlink.RECEIVE_BYTES)
                events = netlink.parse_frames(datagram)
                if any(route_protocol(event) != PROTOCOL for event in events):
                    return


class Network:
    """Netlink access to the entering thread's network namespace: ``async with Network()``.

    Every method raises NetworkError with the kernel's errno.
    """

    def __init__(self) -> None:
        self._netlink = AsyncIPRoute(strict_check=True)
        self._netlink.register_policy(rtnl.RTM_NEWTFILTER, tc.FilterMessage)
        self._dump_lock = asyncio.Lock()

    async def __aenter__(self) -> Self:
        # A socket belongs to the namespace in which it is opened, so both are opened now.
        await self._netlink.setup_endpoint()
        self._inet = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._netlink.close()
        self._inet.close()

    @property
    def port(self) -> int:
        """The netlink port ID that marks the events caused by our own requests."""
        port: int = self._netlink.getsockname()[0]
        return port

    def changes(self) -> ChangeListener:
        """Return a listener for netlink events about links, addresses and routes."""
        return ChangeListener()

    async def _dump(self, start: Callable[[], Awaitable[AsyncIterator[Any]]]) -> list[Any]:
        """Return the messages of a dump, and retry if the table changed meanwhile.

        The kernel runs one dump per socket at a time (EBUSY), and a cancelled dump occupies the
        socket until it has been read to its end.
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

    async def _request(self, message: Any, kind: int, mode: str) -> AsyncIterator[Any]:
        """Send a message for which pyroute2 has no method. ``mode`` is its name for the flags."""
        flags = NetlinkRequest.flags[mode]
        request = NetlinkRequest(self._netlink, message, msg_type=kind, msg_flags=flags)
        await request.send()
        replies: AsyncIterator[Any] = request.response()
        return replies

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

    async def link(self, index: int) -> Link:
        """Return the interface with an index (ENODEV if there is none)."""
        with _network_errors(f"interface number {index}"):
            [message] = await self._netlink.link("get", index=index)
        return Link(
            index,
            name=message.get_attr("IFLA_IFNAME"),
            mtu=message.get_attr("IFLA_MTU"),
            is_up=bool(message["flags"] & IFF_UP),
            has_carrier=bool(message["flags"] & IFF_RUNNING),
        )

    async def add_link(self, interface: str, kind: str) -> None:
        """Create an interface of a link type, such as ``wireguard``, unless the name is taken."""
        with _network_errors(f"create {interface}", {errno.EEXIST}):
            await self._netlink.link("add", ifname=interface, kind=kind)

    async def delete_link(self, interface: str) -> None:
        """Delete an interface if it exists."""
        with _network_errors(f"delete {interface}", {errno.ENODEV}):
            await self._netlink.link("del", index=self.index(interface))

    async def up(self, interface: str, mtu: int | None = None, queue: int | None = None) -> None:
        """Bring a link up. Set its MTU, and the length of its queue in packets, if given."""
        options = {name: value for name, value in (("mtu", mtu), ("txqlen", queue)) if value}
        with _network_errors(f"{interface} up"):
            index = self.index(interface)
            await self._netlink.link("set", index=index, state="up", **options)

    async def alias(self, interface: str) -> str:
        """Return the text that ``set_alias`` has attached to an interface, or ""."""
        with _network_errors(f"alias of {interface}"):
            [message] = await self._netlink.link("get", index=self.index(interface))
        return message.get_attr("IFLA_IFALIAS") or ""

    async def set_alias(self, interface: str, alias: str) -> None:
        """Attach a text of up to 255 bytes to an interface, for as long as that exists."""
        with _network_errors(f"set the alias of {interface}"):
            await self._netlink.link("set", index=self.index(interface), ifalias=alias)

    # Redirects

    async def set_redirect(self, redirect: Redirect) -> None:
        """Create or replace our tc redirect filter. An error names missing kernel modules."""
        index = self.index(redirect.interface)
        message = tc.definition(redirect, index, self._target_index(redirect))
        with _network_errors("tc qdisc, which needs the kernel module sch_ingress", {errno.EEXIST}):
            await self._netlink.tc("add", "clsact", index)
        with _network_errors("tc filter, which needs the kernel modules cls_bpf and act_mirred"):
            async for _ in await self._request(message, rtnl.RTM_NEWTFILTER, "replace"):
                pass

    async def has_redirect(self, redirect: Redirect) -> bool:
        """Return whether a tc redirect is installed. Recreating its target interface breaks it."""
        index = self.index(redirect.interface)
        target_index = self._target_index(redirect)

        def start() -> Awaitable[AsyncIterator[Any]]:
            return self._request(tc.selector(redirect, index), rtnl.RTM_GETTFILTER, "dump")

        with _network_errors(f"list tc filters of {redirect.interface}"):
            messages = await self._dump(start)
        return any(tc.matches(message, redirect, target_index) for message in messages)

    def _target_index(self, redirect: Redirect) -> int | None:
        return None if redirect.target is None else self.index(redirect.target)

    # Rules

    async def rules(self) -> list[Rule]:
        """Return all policy routing rules (``ip rule``), without selectors that ``Rule`` lacks."""
        messages = []
        with _network_errors("list rules"):
            for family in FAMILIES.values():
                messages += await self._dump(partial(self._netlink.rule, "dump", family=family))
        return [_parse_rule(message) for message in messages]

    async def add_rule(self, rule: Rule) -> None:
        """Add a policy routing rule unless it exists."""
        with _network_errors(f"add rule {rule.priority}", {errno.EEXIST}):
            await self._netlink.rule("add", **_rule_fields(rule))

    async def delete_rule(self, rule: Rule) -> None:
        """Delete a policy routing rule if it exists."""
        with _network_errors(f"delete rule {rule.priority}", {errno.ENOENT}):
            await self._netlink.rule("del", **_rule_fields(rule))

    async def forbid_forwarding(self, interface: str) -> None:
        """Drop packets that arrive on an interface and are not for this machine. Idempotent.

        This is a routing rule, because the sysctl ``forwarding`` of an IPv6 interface does not stop
        forwarding. Rules refer to an interface by name and outlive it, so our rules for interfaces
        that no longer exist are removed here.
        """
        for rule in await self.rules():
            is_ours = rule.protocol == PROTOCOL and rule.action == RuleAction.BLACKHOLE
            if is_ours and not self._exists(rule.input_interface or ""):
                await self.delete_rule(rule)
        # Local addresses stay reachable, because the rule that looks them up has priority 0.
        blackhole = partial(Rule, priority=RULE_PRIORITY, action=RuleAction.BLACKHOLE)
        for family in FAMILIES:
            await self.add_rule(blackhole(family=family, input_interface=interface))

    def _exists(self, interface: str) -> bool:
        with suppress_errno(errno.ENODEV):
            return self.index(interface) > 0
        return False

    # Addresses

    async def add_address(
        self, interface: str, address: IPInterface, scope: int = SCOPE_UNIVERSE
    ) -> None:
        """Add an address unless it exists. An IPv6 address is usable at once (nodad)."""
        if address.version == 6:
            sysctl.allow_ipv6(interface)
        flags = {"flags": ifaddrmsg.IFA_F_NODAD} if address.version == 6 else {}
        with _network_errors(f"add {address} to {interface}", {errno.EEXIST}):
            fields = self._address_fields(interface, address)
            async with self._bindable(interface, address.ip):
                await self._netlink.addr("add", **fields, **flags, scope=scope)

    @asynccontextmanager
    async def _bindable(self, interface: str, address: IPAddress) -> AsyncIterator[None]:
        """Let programs bind to an address while it is being added.

        Linux announces a new IPv4 address before it adds the local route that bind(2) requires.
        dnsmasq binds at that announcement, and does not try again, so a gateway's devices would be
        left without DNS. A temporary local route closes that gap. IPv6 needs none.
        """
        if address.version == 6:
            yield
            return
        route = Route(ip_network(address), interface, table=LOCAL_TABLE)
        fields = self._route_fields(route) | {"type": "local", "scope": _HOST_SCOPE}
        with _network_errors(f"local route to {address}", {errno.EEXIST}):
            await self._netlink.route("add", **fields)
        try:
            yield
        finally:
            await self.delete_route(route)

    async def delete_address(self, interface: str, address: IPInterface) -> None:
        """Delete an address if it exists."""
        with _network_errors(f"delete {address} from {interface}", _ALREADY_GONE):
            await self._netlink.addr("del", **self._address_fields(interface, address))

    async def addresses(self) -> list[Address]:
        """Return the IP addresses of all interfaces."""
        with _network_errors("list addresses"):
            messages = await self._dump(partial(self._netlink.addr, "dump"))
        families = FAMILIES.values()
        return [_parse_address(message) for message in messages if message["family"] in families]

    def _address_fields(self, interface: str, address: IPInterface) -> dict[str, Any]:
        return {
            "index": self.index(interface),
            "address": str(address.ip),
            "prefixlen": address.network.prefixlen,
        }

    # Routes

    async def routes(self, interface: str, table: int | None = MAIN_TABLE) -> list[Route]:
        """Return our routes (PROTOCOL) through an interface, in one table or in all (None).

        The kernel does the filtering.
        """
        with _network_errors(f"list routes of {interface}"):
            index = self.index(interface)
            dumps = [await self._dump_routes(family, index, table) for family in FAMILIES.values()]
        return [_parse_route(interface, message) for dump in dumps for message in dump]

    async def _dump_routes(self, family: int, index: int, table: int | None) -> list[Any]:
        def start() -> Awaitable[AsyncIterator[Any]]:
            message = rtmsg()
            message["family"] = family
            message["proto"] = PROTOCOL
            message["attrs"] = [["RTA_OIF", index], ["RTA_TABLE", table or 0]]
            return self._request(message, rtnl.RTM_GETROUTE, "dump")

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
        changed = [new for key, new in desired.items() if current.get(key) != new]
        obsolete = [old for key, old in current.items() if key not in desired]
        for route in changed:
            await self.replace_route(route)
        for route in obsolete:
            await self.delete_route(route)
        return bool(changed or obsolete)

    async def replace_route(self, route: Route) -> None:
        """Create a route, or replace the one with the same ``Route.identity``."""
        with _network_errors(f"route {route.prefix}"):
            await self._netlink.route("replace", **self._route_fields(route))

    async def delete_route(self, route: Route) -> None:
        """Delete a route if it exists and is ours."""
        with _network_errors(f"route {route.prefix}", _ALREADY_GONE):
            fields = self._route_fields(route) | {"scope": _ANY_SCOPE}
            await self._netlink.route("del", **fields)

    async def interface_to(self, address: IPAddress) -> str | None:
        """Return the interface through which an address is routed, or None without a route."""
        message = rtmsg()
        message["family"] = FAMILIES[address.version]
        message["dst_len"] = address.max_prefixlen
        message["attrs"] = [["RTA_DST", str(address)]]
        try:
            [route] = [
                reply async for reply in await self._request(message, rtnl.RTM_GETROUTE, "get")
            ]
        except NetlinkError:
            return None
        return (await self.link(route.get_attr("RTA_OIF"))).name

    def _route_fields(self, route: Route) -> dict[str, Any]:
        fields = {
            "dst": str(route.prefix),
            "oif": self.index(route.interface),
            "table": route.table,
            "proto": PROTOCOL,
            # With the scope "link", Linux would look for the gateways of other routes behind ours.
            "scope": SCOPE_UNIVERSE,
        }
        # IPv6 always needs a metric: without one, a deletion removes the first route of any metric.
        if metric := route.metric or (_IPV6_DEFAULT_METRIC if route.prefix.version == 6 else 0):
            fields["priority"] = metric
        if route.source is not None:
            fields["prefsrc"] = str(route.source)
        if route.mtu:
            fields["metrics"] = {"mtu": route.mtu}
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


def _rule_fields(rule: Rule) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "family": FAMILIES[rule.family],
        "priority": rule.priority,
        "action": int(rule.action),
        "table": rule.table or None,
        "suppress_prefixlen": rule.suppress_prefixlen,
        "goto": rule.goto,
        "iifname": rule.input_interface,
        "protocol": rule.protocol,
    }
    if rule.source is not None:
        fields["src"] = str(rule.source)
    if rule.destination is not None:
        fields["dst"] = str(rule.destination)
    if rule.fwmark is not None:
        fields |= {"fwmark": rule.fwmark, "fwmask": rule.fwmask}
    if (port := rule.udp_source_port) is not None:
        fields |= {"ip_proto": socket.IPPROTO_UDP, "sport_range": f"{port}:{port}"}
    return {name: value for name, value in fields.items() if value is not None}


def _parse_rule(message: Any) -> Rule:
    suppress_prefixlen = message.get_attr("FRA_SUPPRESS_PREFIXLEN")
    ports = message.get_attr("FRA_SPORT_RANGE")
    return Rule(
        family=4 if message["family"] == socket.AF_INET else 6,
        priority=message.get_attr("FRA_PRIORITY") or 0,
        action=message["action"],
        table=message.get_attr("FRA_TABLE") or 0,
        suppress_prefixlen=None if suppress_prefixlen == _ALL_BITS else suppress_prefixlen,
        goto=message.get_attr("FRA_GOTO"),
        fwmark=message.get_attr("FRA_FWMARK"),
        fwmask=message.get_attr("FRA_FWMASK") or _ALL_BITS,
        source=_parse_prefix(message, "FRA_SRC", "src_len") if message["src_len"] else None,
        destination=_parse_prefix(message, "FRA_DST", "dst_len") if message["dst_len"] else None,
        input_interface=message.get_attr("FRA_IIFNAME"),
        udp_source_port=int(ports.partition(":")[0]) if ports else None,
        is_vrf=bool(message.get_attr("FRA_L3MDEV")),
        protocol=message.get_attr("FRA_PROTOCOL") or 0,
    )


def _parse_prefix(message: Any, attribute: str, length: str) -> IPNetwork:
    default = "0.0.0.0" if message["family"] == socket.AF_INET else "::"
    address = message.get_attr(attribute) or default
    # The kernel accepts a rule whose prefix has host bits.
    return ipaddress.ip_network((address, message[length]), strict=False)


def _parse_route(interface: str, message: Any) -> Route:
    prefix = _parse_prefix(message, "RTA_DST", "dst_len")
    source = message.get_attr("RTA_PREFSRC")
    metric = message.get_attr("RTA_PRIORITY") or 0
    if prefix.version == 6 and metric == _IPV6_DEFAULT_METRIC:
        metric = 0
    return Route(
        prefix=prefix,
        interface=interface,
        source=None if source is None else ipaddress.ip_address(source),
        metric=metric,
        table=message.get_attr("RTA_TABLE") or message["table"],
        mtu=message.get_nested("RTA_METRICS", "RTAX_MTU") or 0,
    )


def _parse_address(message: Any) -> Address:
    # On a point-to-point link IFA_ADDRESS is the remote address, and IFA_LOCAL is ours.
    text = message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS")
    flags = message.get_attr("IFA_FLAGS") or message["flags"]
    return Address(
        message["index"],
        ipaddress.ip_interface((text, message["prefixlen"])),
        message["scope"],
        is_preferred=not flags & _NOT_PREFERRED,
        is_static=bool(flags & ifaddrmsg.IFA_F_PERMANENT),
    )
