"""The lab's test for the end of a process, on which every wait after a SIGKILL relies."""

import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from support.waiting import wait_until
from wgmap_chaos.lab import removal
from wgmap_chaos.lab.removal import alive

# This holds the state through which a killed process with several threads passes briefly.
MAIN_THREAD_ENDS = """
import ctypes, os, threading
threading.Thread(target=lambda: os.read(0, 1)).start()
ctypes.CDLL(None).pthread_exit(None)
"""


def test_a_zombie_is_alive_until_its_last_thread_has_released_its_sockets() -> None:
    ours, theirs = socket.socketpair()
    argv = [sys.executable, "-c", MAIN_THREAD_ENDS]
    with ours, subprocess.Popen(argv, stdin=theirs.fileno()) as child:
        theirs.close()
        process = psutil.Process(child.pid)
        try:
            wait_until(lambda: process.status() == psutil.STATUS_ZOMBIE, "the main thread ends")
            assert alive(child.pid)
        finally:
            process.kill()
        wait_until(lambda: not alive(child.pid), "the process ends")
        assert process.status() == psutil.STATUS_ZOMBIE
        assert ours.recv(1, socket.MSG_DONTWAIT) == b""


def test_a_process_whose_namespace_cannot_be_read_gets_no_signal_and_causes_no_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(path: Path) -> removal.NamespaceId:
        raise PermissionError(path)

    ours = {removal.namespace_id(Path("/proc/self/ns/net"))}
    monkeypatch.setattr(removal, "namespace_id", refuse)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        removal.send_signal(child.pid, ours, signal.SIGKILL)
    assert child.returncode == 0
