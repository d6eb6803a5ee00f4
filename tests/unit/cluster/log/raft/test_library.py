"""The version check of PySyncObj, and the side effects of importing it."""

import subprocess
import sys

import pytest
from pysyncobj import SyncObj

from wgmap_cluster.log.raft import library

CODE = """
import wgmap_cluster.log.raft.library
import socket
from socket import inet_ntop
print(inet_ntop(socket.AF_INET6, bytes(15) + bytes([1])))
print(socket.inet_ntop(socket.AF_INET, bytes([127, 0, 0, 1])))
"""


def test_inet_ntop_still_works_after_importing_pysyncobj() -> None:
    """PySyncObj puts a Windows-only inet_ntop in its place, which breaks netlink."""
    done = subprocess.run([sys.executable, "-c", CODE], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["::1", "127.0.0.1"]


def test_an_unpinned_pysyncobj_version_raises_import_error(monkeypatch: pytest.MonkeyPatch) -> None:
    library._check_library()
    monkeypatch.setattr(library, "VERSION", "0.3.18")
    with pytest.raises(ImportError, match=r"PySyncObj 0.3.18 is installed, 0.3.17 is required"):
        library._check_library()


@pytest.mark.parametrize("name", ["_onTick", "_SyncObj__onBecomeLeader"])
def test_a_pysyncobj_that_lacks_an_overridden_method_raises_import_error(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(SyncObj, name)
    with pytest.raises(ImportError, match=f"PySyncObj has no {name}"):
        library._check_library()
