"""The UAPI client against a fake wireguard-go: timeouts, and a port that is in use."""

import asyncio
import errno
import socket
from pathlib import Path

import pytest

from wgmap.net import socket_tables
from wgmap.net.errors import NetworkError
from wgmap.wg import userspace
from wgmap.wg.interface import InterfaceConfig, WireGuardError
from wgmap.wg.userspace import Connection, UserspaceInterface

CHANGE = InterfaceConfig(listen_port=1)


class Process(asyncio.Protocol):
    """Stands in for wireguard-go."""

    answers = False
    port = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        if self.answers:
            found = f"listen_port={self.port}\n" if data.startswith(b"get") else ""
            self.transport.write(f"{found}errno=0\n\n".encode())


async def test_an_interface_stays_usable_after_a_configuration_request_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(userspace, "SOCKETS", tmp_path)
    monkeypatch.setattr(userspace, "REQUEST_TIMEOUT_S", 0.05)
    path = userspace.socket_path("wg0")
    async with await asyncio.get_running_loop().create_unix_server(Process, path):
        device = UserspaceInterface("wg0", Connection.open("wg0"))
        late = device.begin(CHANGE)
        assert late is not None
        with pytest.raises(WireGuardError) as caught:
            await late
        assert caught.value.errno == errno.ETIMEDOUT
        monkeypatch.setattr(Process, "answers", True)
        monkeypatch.setattr(userspace, "REQUEST_TIMEOUT_S", 5.0)
        await device.configure(CHANGE)
        await device.close()


async def test_a_listen_port_in_use_is_refused_even_while_the_link_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """wireguard-go accepts any port while the link is down, and later fails silently to open it."""
    monkeypatch.setattr(userspace, "SOCKETS", tmp_path)
    monkeypatch.setattr(Process, "answers", True)
    path = userspace.socket_path("wg0")
    async with await asyncio.get_running_loop().create_unix_server(Process, path):
        device = UserspaceInterface("wg0", Connection.open("wg0"))
        with socket.socket(type=socket.SOCK_DGRAM) as other:
            other.bind(("", 0))
            change = InterfaceConfig(listen_port=other.getsockname()[1])
            with pytest.raises(WireGuardError) as caught:
                await (device.begin(change) or asyncio.sleep(0))
            assert caught.value.errno == errno.EADDRINUSE
            monkeypatch.setattr(Process, "port", change.listen_port)  # it is the device's own
            await device.configure(change)
        monkeypatch.setattr(Process, "port", 0)
        await device.configure(change)
        await device.close()


async def test_a_port_is_set_on_a_kernel_that_cannot_list_udp_sockets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals = [errno.EMFILE, errno.ENOENT]

    def refuse(_port: int) -> bool:
        raise NetworkError("sock_diag", refusals.pop(0))

    monkeypatch.setattr(socket_tables, "is_udp_port_bound", refuse)
    monkeypatch.setattr(userspace, "SOCKETS", tmp_path)
    monkeypatch.setattr(Process, "answers", True)
    path = userspace.socket_path("wg0")
    async with await asyncio.get_running_loop().create_unix_server(Process, path):
        device = UserspaceInterface("wg0", Connection.open("wg0"))
        with pytest.raises(WireGuardError, match="cannot list the sockets"):
            await device.configure(CHANGE)
        await device.configure(CHANGE)
        await device.close()
