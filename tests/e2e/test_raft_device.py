"""The Raft port is reachable only through the mesh device.

[ rfA: mesh fd00:77::1 ]====[ rfB: mesh fd00:77::2 ]    servers ms1, ms2
[      under           ]----[      under           ]    whoever is not a server
"""

import asyncio
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.processes.raft import ServerProcess
from support.waiting import TIMEOUT_S, eventually

pytestmark = [
    pytest.mark.netns,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root for network namespaces"),
]
MEMBERS = [["ms1", "[fd00:77::1]:4343"], ["ms2", "[fd00:77::2]:4343"]]


def ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True, timeout=TIMEOUT_S)


class Net:
    """Two namespaces that are connected by two links."""

    def __init__(self) -> None:
        self.names = [f"rf{os.getpid()}{letter}" for letter in "AB"]
        for name in self.names:
            ip("netns", "add", name)
        self.cable("under")
        self.cable("mesh")

    def cable(self, device: str) -> None:
        left, right = self.names
        ip(
            "link",
            "add",
            device,
            "netns",
            left,
            "type",
            "veth",
            "peer",
            "name",
            device,
            "netns",
            right,
        )
        for number, name in enumerate(self.names, 1):
            ip("-n", name, "link", "set", device, "up")
            if device == "mesh":
                address = f"fd00:77::{number}/64"
                ip("-n", name, "address", "add", address, "dev", device, "nodad")

    def close(self) -> None:
        for name in self.names:
            subprocess.run(["ip", "netns", "del", name], check=False, timeout=TIMEOUT_S)


@pytest.fixture
def net() -> Iterator[Net]:
    net = Net()
    try:
        yield net
    finally:
        net.close()


async def reaches(net: Net, device: str, host: int = 1) -> bool:
    """Return whether B (or A, with ``host`` 0) can connect to A's port over a device."""
    code = (
        "import socket,sys\n"
        "s = socket.socket(socket.AF_INET6); s.settimeout(1.5)\n"
        "s.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, sys.argv[1].encode())\n"
        "sys.exit(s.connect_ex(('fd00:77::1', 4343)) != 0)\n"
    )
    arguments = ("ip", "netns", "exec", net.names[host], "python3", "-c", code, device)
    process = await asyncio.create_subprocess_exec(*arguments)
    return await asyncio.wait_for(process.wait(), TIMEOUT_S) == 0


async def written(server: ServerProcess) -> None:
    """Wait until the server has a quorum, which an applied proposal shows."""

    async def is_applied() -> bool:
        return bool((await server.call("propose", command="x"))["outcome"] == "applied")

    await eventually(is_applied)


def link_local(net: Net) -> str | None:
    """Return A's link-local address on the underlay; None until it is usable."""
    command = ("ip", "-n", net.names[0], "-j", "-6", "address", "show", "dev", "under")
    addresses = json.loads(subprocess.check_output(command))[0]["addr_info"]
    if not addresses or addresses[0].get("tentative"):
        return None
    return str(addresses[0]["local"])


@pytest.mark.guarantee
@pytest.mark.slow
async def test_the_raft_port_is_reachable_only_through_the_mesh_interface(
    net: Net, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFT_DEVICE", "mesh")
    servers = [ServerProcess(name, tmp_path, json.dumps(MEMBERS), "{}") for name in ("ms1", "ms2")]
    try:
        for server, name in zip(servers, net.names, strict=True):
            await server.start("ip", "netns", "exec", name)
        await written(servers[0])
        via = await eventually(lambda: link_local(net))
        route = ("route", "add", "fd00:77::1/128", "via", via, "dev", "under", "metric", "1")
        ip("-n", net.names[1], "-6", *route)
        await eventually(lambda: reaches(net, "mesh"))
        ip("-n", net.names[0], "link", "set", "lo", "up")
        assert not await reaches(net, "mesh", host=0)  # a local user, over loopback
        assert not await reaches(net, "under")  # although the kernel has the address
        ip("-n", net.names[1], "-6", "route", "del", "fd00:77::1/128", "dev", "under")

        ip("-n", net.names[0], "link", "del", "mesh")
        net.cable("mesh")
        await written(servers[1])
    finally:
        for server in servers:
            if server.running:
                await server.kill()
