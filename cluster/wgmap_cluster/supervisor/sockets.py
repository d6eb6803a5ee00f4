"""Opens the children's sockets, and maintains the control interface to which they are bound."""

import asyncio
import errno
import socket
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv6Address

from wgmap.addresses import Endpoint
from wgmap.daemon import tcp_listener
from wgmap.daemon.log import Logger
from wgmap.lisp.messages import LISP_PORT
from wgmap.net.buffers import set_send_buffer
from wgmap.net.errors import NetworkError, named_errors
from wgmap.net.iproute import ChangeListener, Network
from wgmap.net.rawport import open_raw
from wgmap.net.socket_filter import ACCEPT, bind_to_interface
from wgmap.net.udp import open_socket
from wgmap.protocol import nat_probe, search
from wgmap.protocol.dns import DNS_PORT
from wgmap.wg import probe
from wgmap.wg.interface import WireGuardInterface
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.interfaces.firewall import Firewall
from wgmap_cluster.interfaces.setup import (
    TunnelSpec,
    configure_network,
    ensure_interface,
    interface_index,
    run_with_interface,
)
from wgmap_cluster.supervisor.probe_filter import DROP_UNCHANGED

# A check of the interface costs 15 ms, so it is rare unless the kernel reports a change.
MIN_CHECK_INTERVAL_S = 3.0
MAX_CHECK_INTERVAL_S = 60.0
RAW_TYPES = (nat_probe.PROBE, search.QUERY)  # the messages that arrive outside any tunnel
PROBE_BUFFER_BYTES = 1 << 20
# An answer to a spoofed source on the server's link stays in its socket's buffer for 3 s, while the
# kernel tries ARP or neighbour discovery. Linux doubles this size, which then holds the queues of
# all 1,024 neighbours. The kernel's WireGuard leaves a packet in the buffer of the socket inside
# the tunnel.
SEND_BUFFER_BYTES = 128 << 20
TLS_BACKLOG = 4096  # connections; all hosts on TLS come back at once after a restart
_LOG = Logger("supervisor.port")


async def open_lisp_socket(
    config: ServerConfig, control: TunnelSpec | None, network: Network
) -> socket.socket:
    """Set up the control interface, if there is one, and bind the LISP port. Raises WgmapError."""
    if control is not None:
        wireguard = await ensure_interface(await probe.choose(), network, control)
        await wireguard.close()
        return _with_send_buffer(open_socket(control.address, LISP_PORT, control.interface))
    listen = config.control.insecure_listen
    assert listen is not None, "only insecure_listen disables the control interface"
    _LOG.warning(
        "UNPROTECTED map service: whoever reaches it can write any source address;"
        " for load generators and plain LISP clients only",
        listen=listen,
    )
    return open_socket(listen.address, listen.port)


def open_dns_sockets(control: TunnelSpec) -> list[socket.socket]:
    """Bind the DNS port on the control interface.

    If that fails, the list is empty, and agents resolve names at the other servers.
    """
    try:
        sock = open_socket(control.address, DNS_PORT, control.interface, is_shared=True)
    except NetworkError as error:
        _LOG.warning("names of peers are not answered by this server", reason=error)
        return []
    return [_with_send_buffer(sock)]


def open_probe_sockets(control: TunnelSpec) -> list[socket.socket]:
    """Open raw sockets for NAT probes and searches (``wgmap.protocol``) on the control port.

    There is one for each address family that the host supports. Raises NetworkError.
    """
    sockets: list[socket.socket] = []
    for family, then in ((socket.AF_INET, DROP_UNCHANGED), (socket.AF_INET6, ACCEPT)):
        try:
            sockets.append(open_raw(family, control.port, RAW_TYPES, PROBE_BUFFER_BYTES, then))
        except OSError as error:
            if error.errno != errno.EAFNOSUPPORT:
                raise NetworkError("raw socket for probes", error.errno or errno.EIO) from error
    return [_with_send_buffer(sock) for sock in sockets]


def _with_send_buffer(sock: socket.socket) -> socket.socket:
    set_send_buffer(sock, SEND_BUFFER_BYTES)
    return sock


def open_tls_socket(port: int) -> socket.socket:
    """Listen on a TCP port of all addresses. Raises NetworkError."""
    with named_errors(f"TCP port {port} (control.tls_port)"):
        listener = tcp_listener.bind(Endpoint(IPv6Address("::"), port), is_dual=True)
        listener.listen(TLS_BACKLOG)
    return listener


async def maintain_interface(
    sockets: Iterable[socket.socket], control: TunnelSpec, network: Network, firewall: Firewall
) -> None:
    """Undo other programs' changes to the control interface and its firewall, until cancelled.

    If the interface has to be recreated, ``sockets`` are bound to the new one.
    """
    name = control.interface
    bound_index = 0

    async def open_wireguard() -> WireGuardInterface:
        nonlocal bound_index
        wireguard = await ensure_interface(await probe.choose(), network, control)
        bound_index = interface_index(name)
        for sock in sockets:
            bind_to_interface(sock, name)
        return wireguard

    async def check(_: WireGuardInterface) -> None:
        # Subscribe before checking, so that no change is missed.
        with ChangeListener(include_rules=True) as changes:
            if interface_index(name) != bound_index:
                raise NetworkError(name, errno.ENODEV)
            await configure_network(network, control)
            await firewall.apply()  # A recreated interface has no rules.
            with suppress(TimeoutError):
                async with asyncio.timeout(MAX_CHECK_INTERVAL_S):
                    await changes.wait()
        await asyncio.sleep(MIN_CHECK_INTERVAL_S)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(firewall.run())
        tasks.create_task(run_with_interface(open_wireguard, check))
