"""The userspace backend: its wireguard-go process must outlive the process that started it."""

import asyncio
import errno
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio

from support.netns import Namespace, Netbed, netbed, paused
from support.signals import kill
from support.waiting import TIMEOUT_S, eventually
from wgmap.wg.interface import InterfaceConfig, PeerConfig, WireGuardError
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap.wg.process import OUTPUT_BYTES, UserspaceBackend, _wait_for_start, exists
from wgmap.wg.userspace import Connection, UserspaceInterface, socket_path
from wgmap_chaos.lab.removal import alive

pytestmark = pytest.mark.netns

OWNER = """
import asyncio, sys
from wgmap.wg.interface import InterfaceConfig, PeerConfig
from wgmap.wg.keys import PublicKey
from wgmap.wg.process import UserspaceBackend

async def main():
    device = await UserspaceBackend().open(sys.argv[1])
    await device.configure(InterfaceConfig(peers=(PeerConfig(PublicKey(bytes(31) + b"1")),)))
    print(device.carrier_pid, flush=True)
    await asyncio.sleep(600)

asyncio.run(main())
"""


def open_files(pid: int) -> list[Path]:
    return [link.readlink() for link in Path(f"/proc/{pid}/fd").iterdir()]


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


@pytest.fixture
def bed() -> Iterator[Netbed]:
    with netbed("wg") as bed:
        yield bed


@pytest.fixture
def namespace(bed: Netbed) -> Namespace:
    return bed.namespace("n")


@pytest_asyncio.fixture
async def device(bed: Netbed, namespace: Namespace) -> AsyncIterator[UserspaceInterface]:
    with namespace.entered():
        device = await UserspaceBackend().open(bed.name("w"))
    yield device
    await device.close()


@pytest.mark.guarantee
async def test_tunnels_outlive_a_killed_owner(bed: Netbed, namespace: Namespace) -> None:
    name = bed.name("w")
    owner = bed.popen(namespace, sys.executable, "-c", OWNER, name, stdout=subprocess.PIPE)
    assert owner.stdout is not None
    carrier = int(owner.stdout.readline())
    owner.kill()
    owner.wait(timeout=TIMEOUT_S)
    with namespace.entered():
        device = await UserspaceBackend().open(name)
    assert device.carrier_pid == carrier
    assert list((await device.read()).peers) == [PublicKey(bytes(31) + b"1")]
    await device.close()


@pytest.mark.guarantee
async def test_wireguard_go_shares_no_session_or_file_descriptor_with_its_parent(
    bed: Netbed, namespace: Namespace
) -> None:
    leak = os.open("/etc/hostname", os.O_RDONLY)
    os.set_inheritable(leak, True)
    try:
        with namespace.entered():
            device = await UserspaceBackend().open(bed.name("w"))
        pid = device.carrier_pid
        assert os.getsid(pid) == pid
        assert Path("/etc/hostname") not in open_files(pid)
        assert parent_of(pid) == 1
        assert pid in namespace.pids()
        await device.close()
    finally:
        os.close(leak)


async def test_a_stale_socket_file_is_not_taken_for_a_running_wireguard_go(
    bed: Netbed, namespace: Namespace, device: UserspaceInterface
) -> None:
    kill(device.carrier_pid)
    assert socket_path(device.name).exists()
    with namespace.entered():
        again = await UserspaceBackend().open(device.name)
    assert again.carrier_pid != device.carrier_pid
    # The old handle must not take the new, empty device for its own.
    with pytest.raises(WireGuardError) as caught:
        await device.configure(InterfaceConfig(listen_port=0))
    assert caught.value.errno == errno.ENODEV
    await again.close()


async def test_removing_an_interface_removes_its_process_and_stale_socket(
    namespace: Namespace, device: UserspaceInterface
) -> None:
    with namespace.entered():
        await UserspaceBackend().remove(device.name)
        assert not alive(device.carrier_pid)
        assert not socket_path(device.name).exists()
        assert not exists(device.name)
        again = await UserspaceBackend().open(device.name)
        kill(again.carrier_pid)
        await UserspaceBackend().remove(device.name)
        assert not socket_path(device.name).exists()
        await again.close()


async def test_a_wireguard_go_that_ignores_sigterm_is_killed(
    namespace: Namespace, device: UserspaceInterface
) -> None:
    with namespace.entered(), paused(device.carrier_pid):  # A stopped process ignores SIGTERM.
        await UserspaceBackend().remove(device.name)
    assert not alive(device.carrier_pid)


async def test_a_broken_connection_is_recreated_once(device: UserspaceInterface) -> None:
    device._connection.close()
    await device.configure(InterfaceConfig(listen_port=0))
    assert (await device.read()).peers == {}


async def test_a_cancelled_request_does_not_shift_the_answers(device: UserspaceInterface) -> None:
    keys = [PrivateKey.generate().public for _ in range(300)]
    adding = asyncio.create_task(
        device.configure(InterfaceConfig(peers=tuple(PeerConfig(key) for key in keys)))
    )
    await asyncio.sleep(0)  # let it begin
    adding.cancel()
    await asyncio.wait([adding])
    state = await device.read()
    assert state.name == device.name
    await device.configure(InterfaceConfig(peers=(PeerConfig(keys[0], keepalive_s=5),)))
    assert (await device.read()).peers[keys[0]].keepalive_s == 5


async def test_a_change_that_is_not_answered_at_once_is_waited_for(
    device: UserspaceInterface,
) -> None:
    """Requests that overlap with it each get their own answer."""
    keys = [PrivateKey.generate().public for _ in range(3)]
    with paused(device.carrier_pid):
        rest = device.begin(InterfaceConfig(peers=(PeerConfig(keys[0]),)))
        assert rest is not None
        busy = device.begin(InterfaceConfig(peers=(PeerConfig(keys[1]),)))
        assert busy is not None
        reading = asyncio.create_task(device.read())
        await asyncio.sleep(0)  # The read starts before the changes are awaited.
    await rest
    await busy
    assert keys[0] in (await reading).peers
    last = device.begin(InterfaceConfig(peers=(PeerConfig(keys[2]),)))
    if last is not None:  # This happens on a busy machine.
        await last
    assert set((await device.read()).peers) == set(keys)


async def test_a_connection_that_broke_is_recreated_for_a_change_at_once(
    device: UserspaceInterface,
) -> None:
    device._connection._socket.shutdown(socket.SHUT_RDWR)
    key = PrivateKey.generate().public
    rest = device.begin(InterfaceConfig(peers=(PeerConfig(key),)))
    assert rest is not None
    await rest
    assert set((await device.read()).peers) == {key}


async def test_concurrent_requests_each_get_their_own_answer(device: UserspaceInterface) -> None:
    keys = [PrivateKey.generate().public for _ in range(20)]
    await asyncio.gather(
        *(device.configure(InterfaceConfig(peers=(PeerConfig(key),))) for key in keys),
        *(device.read() for _ in range(5)),
    )
    assert set((await device.read()).peers) == set(keys)


async def test_a_wireguard_go_in_another_namespace_is_left_alone(
    bed: Netbed, device: UserspaceInterface
) -> None:
    elsewhere = bed.namespace("o")
    with elsewhere.entered():
        for attempt in (UserspaceBackend().open, UserspaceBackend().remove):
            with pytest.raises(WireGuardError, match="another network namespace") as caught:
                await attempt(device.name)
            assert caught.value.errno == errno.EADDRINUSE
    assert alive(device.carrier_pid)


async def test_an_interface_of_another_kind_is_left_alone(
    bed: Netbed, namespace: Namespace
) -> None:
    name = bed.name("w")
    namespace.ip("link", "add", name, "type", "bridge")
    with namespace.entered():
        for attempt in (UserspaceBackend().open, UserspaceBackend().remove):
            with pytest.raises(WireGuardError) as caught:
                await attempt(name)
            assert caught.value.errno == errno.EEXIST
        assert exists(name)


async def test_a_wireguard_go_that_does_not_start_is_reported_with_its_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bed: Netbed
) -> None:
    program = tmp_path / "broken-wireguard"
    has_written = tmp_path / "has-written"
    program.write_text(f"#!/bin/sh\necho no TUN today >&2\n: > {has_written}\nexit 1\n")
    program.chmod(0o755)

    async def wait_after_output(interface: str) -> Connection | None:
        """The program is detached, and may not be scheduled within the short timeout."""
        await eventually(has_written.exists, "the program has written its error")
        return await _wait_for_start(interface)

    monkeypatch.setattr("wgmap.wg.process._wait_for_start", wait_after_output)
    monkeypatch.setattr("wgmap.wg.process.START_TIMEOUT_S", 0.3)
    with pytest.raises(WireGuardError, match=r"does not start .*no TUN today"):
        await UserspaceBackend(str(program)).open(bed.name("w"))
    with pytest.raises(WireGuardError, match="no program nowhere-to-be-found"):
        await UserspaceBackend(program="nowhere-to-be-found").open(bed.name("w"))


def test_the_log_output_of_wireguard_go_cannot_grow_without_bound(
    device: UserspaceInterface,
) -> None:
    """On a host without a route, wireguard-go logs an error for every packet."""
    with Path(f"/proc/{device.carrier_pid}/fd/2").open("ab", buffering=0) as output:
        with pytest.raises(PermissionError):
            output.write(b"one more line")
        assert os.fstat(output.fileno()).st_size == OUTPUT_BYTES


@pytest.mark.parametrize("name", ["", "..", "a/b", "sixteen-letters-"])
async def test_an_invalid_interface_name_is_refused(name: str) -> None:
    with pytest.raises(WireGuardError, match="not a name"):
        await UserspaceBackend().open(name)
