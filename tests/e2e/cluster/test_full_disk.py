"""A server recovers from a full disk. Its state directory is a small tmpfs."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.processes.supervisor import Server
from support.waiting import wait_until
from wgmap.cli.api_client import Client
from wgmap.errors import WgmapError

pytestmark = [
    pytest.mark.slow,
    pytest.mark.netns,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root to mount a file system"),
]


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    state = tmp_path / "state"
    state.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m,mode=700", "tmpfs", state], check=True)
    server = Server(tmp_path, replica="wgmap_cluster.replica")
    yield server
    server.close()
    subprocess.run(["umount", state], check=True)


def fill(path: Path) -> None:
    with path.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))


def test_a_server_with_a_full_disk_retries_until_there_is_space(
    server: Server, tmp_path: Path
) -> None:
    client = Client(tmp_path / "admin.sock")

    def enrols(number: int) -> bool:
        prefixes = [f"10.66.{number}.0/24"]
        address = f"127.0.1.{number}"
        peer = {"name": f"a{number}", "prefixes": prefixes, "control_address": address}
        try:
            client.change("POST", "/v1/peers", peer)
        except WgmapError:
            return False
        return True

    server.ready()
    with pytest.raises(OSError, match="No space left"):
        fill(server.state / "filler")
    assert not all(enrols(number) for number in range(1, 200)), "only the last page has room left"
    wait_until(lambda: server.output().count("replica exited") > 1, "it has tried again")
    assert not enrols(200)
    (server.state / "filler").unlink()
    wait_until(lambda: enrols(200), "it continues")
