"""A TCP connection between a browser and ``wgmap ui`` that can be slow, cut or silent."""

import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit


class FaultyLink(socketserver.ThreadingTCPServer):
    """Forwards to a port of the loopback address. A test sets its attributes."""

    daemon_threads = True
    request_queue_size = 64

    def __init__(self, url: str) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.target = urlsplit(url)
        self.url = self.target._replace(netloc=f"127.0.0.1:{self.server_address[1]}").geturl()
        self.delay_s = 0.0  # of each request
        self.is_silent = False  # Nothing arrives, and no connection ends.
        self.cuts = b"never"  # the start of the requests whose answers are lost
        self.holds = b"never"  # the start of the requests that wait until this changes
        self.held = threading.Event()  # set when one does


class _Connection(socketserver.BaseRequestHandler):
    server: FaultyLink
    is_cut = False

    def handle(self) -> None:
        link = self.server
        own, theirs = urlsplit(link.url).netloc.encode(), link.target.netloc.encode()
        with suppress(OSError), socket.create_connection(("127.0.0.1", link.target.port)) as far:
            threading.Thread(target=self._answer, args=(far,), daemon=True).start()
            while data := self.request.recv(1 << 16):
                self.is_cut |= data.startswith(link.cuts)
                while data.startswith(link.holds):
                    link.held.set()
                    time.sleep(0.01)
                time.sleep(link.delay_s)
                if not link.is_silent:
                    far.sendall(data.replace(own, theirs))  # in the headers Host and Origin
            far.shutdown(socket.SHUT_RDWR)

    def _answer(self, far: socket.socket) -> None:
        with suppress(OSError):
            while (data := far.recv(1 << 16)) and not self.is_cut:
                if not self.server.is_silent:
                    self.request.sendall(data)
            self.request.shutdown(socket.SHUT_RDWR)


@contextmanager
def faulty_link(url: str) -> Iterator[FaultyLink]:
    """Run a link to the server of a URL, which works until the test says otherwise."""
    with FaultyLink(url) as link:
        threading.Thread(target=link.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield link
        finally:
            link.holds = b"never"
            link.shutdown()
