"""Tells which tenants' links have been deleted, and which interfaces of the operator have changed.

Constants are those of linux/rtnetlink.h.
"""

import asyncio
import errno
import os
import re
import socket
from collections.abc import Callable
from typing import NoReturn

from wgmap.net import netlink
from wgmap.net.errors import named_errors, suppress_errno
from wgmap.protocol.shared_gateways import LINK_PREFIX

PAUSE_S = 0.005  # after each event, because a tenant can change its link's state at will
_RTMGRP_LINK = 0x1
_RTM_DELLINK = 17
_IFLA_IFNAME = 3
_IFINFOMSG_BYTES = 16
_LINK_NAME = re.compile(rf"{LINK_PREFIX}([0-9]+)")


async def follow(on_deletion: Callable[[int], None], on_change: Callable[[str], None]) -> NoReturn:
    """Follow the machine's links. Raises NetworkError.

    ``on_deletion`` gets the slot of each tenant's link that is deleted. ``on_change`` gets the name
    of each interface that is not wgmap's own, whenever it appears, changes or vanishes.

    In a flood of events, some are lost. The supervisor's periodic work finds those links later.
    """
    loop = asyncio.get_running_loop()
    with named_errors("follow the links"):
        events = netlink.listen(socket.NETLINK_ROUTE, _RTMGRP_LINK)
    with events:
        while True:
            with suppress_errno(errno.ENOBUFS), named_errors("follow the links"):
                datagram = await loop.sock_recv(events, netlink.RECEIVE_BYTES)
                for event in netlink.parse_frames(datagram):
                    name = _name_of(event.body)
                    if not name.startswith(LINK_PREFIX):
                        on_change(name)
                    elif event.kind == _RTM_DELLINK and (match := _LINK_NAME.fullmatch(name)):
                        on_deletion(int(match[1]))
            await asyncio.sleep(PAUSE_S)


def _name_of(body: bytes) -> str:
    name = netlink.parse_attributes(body, _IFINFOMSG_BYTES).get(_IFLA_IFNAME, b"")
    return os.fsdecode(name.rstrip(b"\0"))
