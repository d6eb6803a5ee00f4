"""The UDP ports of the map service, on a control interface that is kept as it should be."""

import asyncio
import errno
import socket
from collections.abc import Iterable
from contextlib import suppress

from wgmap.daemon.log import Log
from wgmap.lisp.messages import LISP_PORT
from wgmap.net.errors import NetworkError
from wgmap.net.iproute import ChangeListener, Network
from wgmap.net.rawport import open_raw
from wgmap.net.socket_filter import bind_to_interface
from wgmap.net.udp import open_socket
from wgmap.protocol import nat_probe
from wgmap.protocol.dns import DNS_PORT
from wgmap.wg import probe
from wgmap.wg.device import Device
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.interfaces.firewall import Firewall
from wgmap_cluster.interfaces.setup import (
    TunnelSpec,
    configure_network,
    ensure_interface,
    interface_index,
    run_with_device,
)

MIN_CHECK_INTERVAL_S = 3.0  # between two comparisons of the interface with what it should be, ...
MAX_CHECK_INTERVAL_S = 60.0  # ... or longer, while the kernel tells of no change: each costs 15 ms
PROBE_BUFFER_BYTES = 1 << 20
_LOG = Log("supervisor.port")


async def open_lisp_socket(
    config: ServerConfig, control: TunnelSpec | None, network: Network
) -> socket.socket:
    """Set up the control interface, if there is one, and listen there; raises WgmapError."""
    if control is not None:
        await (await ensure_interface(await probe.choose(), network, control)).close()
        return open_socket(control.address, LISP_PORT, control.interface)
    listen = config.control.insecure_listen
    assert listen is not None, "the configuration has one of the two"
    _LOG.warning(
        "UNPROTECTED map service: whoever reaches it can write any source address;"
        " for load generators and plain LISP clients only",
        listen=listen,
    )
    return open_socket(listen.address, listen.port)


def open_dns_sockets(control: TunnelSpec) -> list[socket.socket]:
    """Listen for DNS queries on the control interface; none: agents ask the other servers."""
    try:
        return [open_socket(control.address, DNS_PORT, control.interface, is_shared=True)]
    except NetworkError as error:
        _LOG.warning("names of peers are not answered by this server", reason=error)
        return []


def open_probe_sockets(control: TunnelSpec) -> list[socket.socket]:
    """Listen to probes (``wgmap.protocol.nat_probe``) on the control port; raises NetworkError.

    One socket for IPv4, and one for IPv6 where the host has it.
    """
    found: list[socket.socket] = []
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            found.append(open_raw(family, control.port, (nat_probe.PROBE,), PROBE_BUFFER_BYTES))
        except OSError as error:
            if error.errno != errno.EAFNOSUPPORT:
                raise NetworkError("raw socket for probes", error.errno or errno.EIO) from error
    return found


async def maintain_interface(
    sockets: Iterable[socket.socket], control: TunnelSpec, network: Network, firewall: Firewall
) -> None:
    """Repair what other programs do to the interface and its rules, until cancelled."""
    name, bound = control.interface, 0

    async def opened() -> Device:
        nonlocal bound
        device = await ensure_interface(await probe.choose(), network, control)
        bound = interface_index(name)
        for one in sockets:
            bind_to_interface(one, name)
        return device

    async def compare(_: Device) -> None:
        with ChangeListener(include_rules=True) as changes:  # first: it misses nothing
            if interface_index(name) != bound:
                raise NetworkError(name, errno.ENODEV)
            await configure_network(network, control)
            await firewall.apply()  # an interface that was made again has no rules
            with suppress(TimeoutError):
                async with asyncio.timeout(MAX_CHECK_INTERVAL_S):
                    await changes.wait()
        await asyncio.sleep(MIN_CHECK_INTERVAL_S)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(firewall.run())
        tasks.create_task(run_with_device(opened, compare))
