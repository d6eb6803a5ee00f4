"""The kernel's tables of sockets."""

import socket

import pytest

from wgmap.net import socket_tables


@pytest.mark.parametrize(
    ("family", "address"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")]
)
def test_a_udp_port_is_bound_as_long_as_a_socket_has_it(
    monkeypatch: pytest.MonkeyPatch, family: socket.AddressFamily, address: str
) -> None:
    with socket.socket(family, socket.SOCK_DGRAM) as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other.bind((address, 0))
        port = other.getsockname()[1]
        monkeypatch.setattr(socket.socket, "bind", None)  # Another thread's child would keep it.
        assert socket_tables.is_udp_port_bound(port)
    assert not socket_tables.is_udp_port_bound(port)
