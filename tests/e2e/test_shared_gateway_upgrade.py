"""A pair whose slots release 0.3 has made, with that release's own supervisor and agents.

It has more tenants than the new supervisor evicts at a time. Only the last one's phone is used.
The tests share one lab, and build on each other.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from rollout import release_0_3
from support.connections import open_socket
from support.lab import execute, program, running_lab
from support.waiting import TIMEOUT_S, wait_until
from wgmap.config import load
from wgmap_agent.shared_gateway.addresses import LINK_PREFIX, link_of
from wgmap_agent.shared_gateway.config import TenantsConfig
from wgmap_agent.shared_gateway.core import MIN_EVICTED, OUTDATED
from wgmap_agent.shared_gateway.machine_table import NAME
from wgmap_agent.shared_gateway.placement import Worker
from wgmap_agent.shared_gateway.slots import Slots
from wgmap_chaos.lab import observation
from wgmap_chaos.lab.gateways import PUBLIC_NAME
from wgmap_chaos.lab.removal import NETNS_ROOT, alive
from wgmap_chaos.lab.shared_gateway import BARE_HOSTS, Machine, SharedGateway
from wgmap_chaos.lab.topology import PUBLIC

pytestmark = [pytest.mark.netns, pytest.mark.slow]
TENANTS = [f"tenant{number}" for number in range(MIN_EVICTED + 1)]
LAST = TENANTS[-1]
WEB = str(PUBLIC[0])
PORT = 7777
PACKET_BYTES = 1000
HEADER_BYTES = 28  # IPv4 and UDP
# Release 0.3 starts its tenants' programs by the name of this script, with an empty environment.
OLD_AGENT = f"""#!{sys.executable}
import pathlib, sys
sys.path[1:1] = [str(pathlib.Path(__file__).with_name(name)) for name in ("common", "agent")]
from wgmap_agent.cli.main import main
sys.exit(main())
"""


@pytest.fixture(scope="module")
def old_agent(tmp_path_factory: pytest.TempPathFactory) -> Path:
    archive = "git", "-C", Path(__file__).parents[2], "archive", release_0_3.COMMIT
    source = subprocess.run([*archive, "common", "agent"], capture_output=True, check=False)
    if source.returncode:
        pytest.skip("this checkout lacks the commit of release 0.3")
    directory = tmp_path_factory.mktemp("release")
    directory.chmod(0o755)
    subprocess.run(["tar", "-x", "-C", directory], input=source.stdout, check=True)
    script = directory / "wgmap-agent"
    script.write_text(OLD_AGENT)
    script.chmod(0o755)
    return script


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory, old_agent: Path) -> Iterator[SharedGateway]:
    options = "--servers=1", "--agents=0", f"--hosts={BARE_HOSTS}", "--patient"
    with running_lab(tmp_path_factory.mktemp("lab"), *options) as lab:
        shared = SharedGateway(lab)
        shared.set_up()
        for machine in shared.machines:
            machine.stop()
            machine.start(str(old_agent))
        for tenant in TENANTS:
            shared.add_tenant(tenant, "--gateway-exit")
        shared.wait_until_serving(*TENANTS)
        yield shared


def use_exit(gateway: SharedGateway, count: int) -> None:
    """Let the last tenant's phone send UDP packets of PACKET_BYTES to the Internet."""
    with (
        open_socket(gateway.internet.netns, WEB, "udp") as server,
        open_socket(gateway.phones[LAST].netns, WEB, "udp") as client,
    ):
        server.bind((WEB, PORT))
        server.settimeout(TIMEOUT_S)
        for _ in range(count):
            client.sendto(bytes(PACKET_BYTES - HEADER_BYTES), (WEB, PORT))
            server.recv(PACKET_BYTES)


def wait_for_session(gateway: SharedGateway) -> None:
    """Restart the last phone, and wait until it reaches its gateway, which is not the exit."""
    phone = gateway.phones[LAST]
    phone.down()
    phone.up()
    wait_until(lambda: phone.run("getent", "ahostsv4", PUBLIC_NAME, check=False), gateway.describe)


def exit_bytes(gateway: SharedGateway) -> int:
    rows = observation.admin_get(gateway.lab.file.servers[0].admin_socket, "/v1/usage")
    return next(int(row["exit_out"]) for row in rows or () if row["tenant"] == LAST)


def tenant_pids(machine: Machine) -> set[int]:
    return {pid for tenant in TENANTS for pid in machine.namespace_of(tenant).pids()}


def has_link(machine: Machine, tenant: str) -> bool:
    return f" {link_of(machine.slot(tenant)).name}@" in machine.namespace.ip("link", "show")


@contextmanager
def upgrade_is_stuck(machine: Machine, tmp_path: Path) -> Iterator[None]:
    """Start the new supervisor, which can make no namespace until the end of the block."""
    broken = tmp_path / "nsenter"
    broken.write_text("#!/bin/sh\necho broken\n")
    broken.chmod(0o755)
    machine.stop()
    # With one core, it evicts the fewest tenants at a time.
    core = min(os.sched_getaffinity(0))
    path = f"PATH={tmp_path}:{os.environ['PATH']}"
    machine.start("env", path, "taskset", "--cpu-list", str(core), program("wgmap-agent"))
    yield
    broken.unlink()


def is_upgraded(machine: Machine) -> bool:
    status = machine.status()
    return bool(status and status.is_healthy and all(each.worker for each in status.tenants))


@pytest.mark.guarantee
def test_the_holders_old_slots_serve_until_their_turn_but_not_without_the_address(
    gateway: SharedGateway, tmp_path: Path
) -> None:
    first, second = gateway.machines
    old_pids = tenant_pids(first)
    wait_for_session(gateway)
    use_exit(gateway, 1)
    with upgrade_is_stuck(first, tmp_path):

        def have_failed() -> bool:
            return sum("no namespace" in each for each in first.problems().values()) == MIN_EVICTED

        wait_until(have_failed, first.describe)
        assert first.problems()[LAST] == OUTDATED
        use_exit(gateway, 2)

        gateway.move_address(second)
        wait_until(lambda: not any(map(alive, old_pids)), first.describe)
        assert not has_link(first, LAST)
        wait_for_session(gateway)
        use_exit(gateway, 4)
    wait_until(lambda: is_upgraded(first), first.describe, timeout_s=2 * TIMEOUT_S)


@pytest.mark.guarantee
def test_an_upgrade_of_the_holder_serves_all_and_counts_each_byte_once(
    gateway: SharedGateway,
) -> None:
    first, second = gateway.machines
    old_pids = tenant_pids(second)
    second.stop(signal.SIGKILL)  # It has not reported the last bytes.
    use_exit(gateway, 8)
    second.start()
    wait_until(lambda: is_upgraded(second), second.describe)
    assert not any(map(alive, old_pids))
    wait_for_session(gateway)
    use_exit(gateway, 16)
    for machine in (first, second):
        machine.stop()
        machine.start()
    assert exit_bytes(gateway) == (1 + 2 + 4 + 8 + 16) * PACKET_BYTES


def test_disable_removes_slots_of_both_releases(gateway: SharedGateway, old_agent: Path) -> None:
    machine = gateway.standby()
    machine.wipe()
    machine.start(str(old_agent))
    wait_until(lambda: len(machine.problems()) == len(TENANTS), machine.describe)
    gateway.wait_until_serving(*TENANTS)
    pids = tenant_pids(machine)
    machine.stop()
    slots = Slots(load(machine.config, TenantsConfig))
    with machine.namespace.entered():  # This is the state of an upgrade that was cut short.
        slots.create(len(TENANTS), Worker(0, 99))
    # With `ip netns exec`, it would unmount only its own copies of the mounts.
    enter = "nsenter", f"--net={NETNS_ROOT / machine.host.netns}"
    disable = program("wgmap-agent"), "disable-shared-gateway", f"--config={machine.config}"
    done = execute(*enter, *disable)
    assert done.returncode == 0, done.stderr
    assert not any(map(alive, pids))
    assert not machine.directory.exists()
    assert list(NETNS_ROOT.glob(f"{machine.host.netns}-*")) == []
    assert LINK_PREFIX not in machine.namespace.ip("link", "show")
    assert NAME not in machine.namespace.run("nft", "list", "tables")
