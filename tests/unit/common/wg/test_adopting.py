"""Adopting a running wireguard-go whose interface no longer exists."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from wgmap.wg import userspace
from wgmap.wg.interface import WireGuardError
from wgmap.wg.process import UserspaceBackend

PROCESS = """
import socket, sys
with socket.socket(socket.AF_UNIX) as own:
    own.bind(sys.argv[1])
    own.listen()
    print("listening", flush=True)
    while True:
        with own.accept()[0] as client:
            while client.recv(4096):
                client.sendall(b"errno=0\\n\\n")
"""


@pytest.fixture
def process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[subprocess.Popen[bytes]]:
    """Stand in for a wireguard-go whose interface no longer exists under its name."""
    monkeypatch.setattr(userspace, "SOCKETS", tmp_path)
    arguments = [sys.executable, "-c", PROCESS, str(userspace.socket_path("wg-renamed"))]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        assert child.stdout.readline()
        yield child
        child.kill()


async def test_a_wireguard_go_whose_interface_is_gone_is_stopped_before_a_new_one_starts(
    process: subprocess.Popen[bytes],
) -> None:
    """Another program has renamed it, or moved it elsewhere: wireguard-go keeps answering."""
    with pytest.raises(WireGuardError, match="no program to-start"):
        await UserspaceBackend(program="to-start").open("wg-renamed")
    assert process.wait(10) < 0


async def test_a_sandboxed_daemon_leaves_starting_wireguard_go_to_systemd(
    process: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its own process could not listen, and would meanwhile take the name from systemd's."""
    monkeypatch.setattr("os.access", lambda *_: False)  # root may write anywhere
    monkeypatch.setattr("wgmap.wg.process.START_TIMEOUT_S", 1.0)
    with pytest.raises(WireGuardError, match=r"wgmap-server-wg@wg-renamed, does not run"):
        await UserspaceBackend(program="to-start").open("wg-renamed")
    assert process.wait(10) < 0
