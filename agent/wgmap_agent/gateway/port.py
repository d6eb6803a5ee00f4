"""The raw sockets that capture and reinject handshake initiations on the gateway's port."""

import errno
import socket
from contextlib import ExitStack

from wgmap.addresses import Endpoint
from wgmap.net import rawport, udp
from wgmap.net.errors import named_errors
from wgmap_agent.gateway.core import Arrival
from wgmap_agent.gateway.initiation import INITIATION_TYPE
from wgmap_agent.gateway.table import FEEDER
from wgmap_agent.host.packets import send_raw

RECEIVE_BUFFER_BYTES = 1 << 20  # about a second of the flood that the table admits


class DevicePort:
    """Captures and reinjects handshake initiations. ``listeners`` has a socket per IP version."""

    def __init__(self, port: int) -> None:
        """Open the sockets. Raises NetworkError."""
        self._port = port
        self.listeners: list[socket.socket] = []
        what = f"raw socket for UDP port {port}, which needs CAP_NET_RAW"
        with named_errors(what), ExitStack() as stack:
            for family in udp.FAMILIES.values():
                try:
                    listener = rawport.open_raw(
                        family, port, (INITIATION_TYPE,), RECEIVE_BUFFER_BYTES
                    )
                except OSError as error:
                    if error.errno != errno.EAFNOSUPPORT:  # The host may have no IPv6.
                        raise
                    continue
                self.listeners.append(stack.enter_context(listener))
            # Nobody reads WireGuard's responses, so the kernel drops all but the first few.
            self._feeder = stack.enter_context(udp.open_socket(FEEDER, 0, receive_buffer=0))
            self.close = stack.pop_all().close

    def deliver_again(self, arrival: Arrival) -> None:
        """Reinject a handshake initiation with its original source address. Raises OSError."""
        destination = Endpoint(arrival.destination, self._port)
        packet = rawport.build_packet(arrival.source, destination, arrival.initiation.message)
        send_raw(destination.address, socket.IPPROTO_RAW, packet)

    def feed(self, initiation: bytes) -> None:
        """Pass WireGuard a handshake initiation, so that it rejects replays. Raises OSError."""
        self._feeder.sendto(initiation, (str(FEEDER), self._port))
