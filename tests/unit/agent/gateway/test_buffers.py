"""The status of a gateway says why the socket buffers of its wireguard-go stay small."""

import errno
import os
import socket
from dataclasses import asdict
from unittest.mock import MagicMock, Mock

import pytest

from wgmap.net import buffers, sysctl
from wgmap.wg.userspace import UserspaceInterface
from wgmap_agent.cli.formatting import describe_gateway
from wgmap_agent.core.problems import Problems
from wgmap_agent.gateway.runner import RECEIVE_BUFFER_BYTES, Runner
from wgmap_agent.gateway.service import GatewayService

FORBIDDEN = PermissionError(errno.EPERM, "not permitted")


@pytest.mark.parametrize(
    ("outcome", "default_bytes", "reason"),
    [
        (True, 212992, None),
        (False, 212992, "net.core.rmem_max is too low"),
        (FORBIDDEN, 212992, "not permitted"),
        (FORBIDDEN, RECEIVE_BUFFER_BYTES, None),
    ],
)
def test_status_says_why_the_socket_buffers_could_not_be_enlarged(
    outcome: object, default_bytes: int, reason: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffers, "enlarge_udp_buffers", Mock(side_effect=[outcome]))
    monkeypatch.setattr(sysctl, "read", lambda *_: str(default_bytes))
    runner = MagicMock(_wireguard=Mock(UserspaceInterface), buffer_error="an earlier one")
    Runner._repair_buffers(runner)
    service = GatewayService(Mock(), Problems())
    service._settings = MagicMock()
    service._runner = runner
    status = service.status()
    assert status is not None
    assert status.buffer_error == reason
    assert (f"enlarged ({reason})" in describe_gateway(asdict(status))) == (reason is not None)


def test_a_receive_buffer_that_stays_below_the_requested_size_is_detected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(buffers, "set_receive_buffer", Mock())  # as beyond the host's limit
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        size = sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
        assert buffers._enlarge_if_udp(os.dup(sock.fileno()), size)
        assert not buffers._enlarge_if_udp(os.dup(sock.fileno()), size + 1)
