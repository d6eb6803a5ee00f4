"""A shared gateway's active machine goes from the previous release to this one, and back."""

import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from rollout import previous_release
from rollout.commands import SiteError
from support.connections import open_socket
from support.lab import running_lab
from support.waiting import TIMEOUT_S, wait_until
from wgmap import __version__
from wgmap_agent.shared_gateway.messages import WORKERS, read_orders
from wgmap_chaos.faults import portable_python
from wgmap_chaos.lab import observation
from wgmap_chaos.lab.gateways import PUBLIC_NAME
from wgmap_chaos.lab.shared_gateway import BARE_HOSTS, Machine, SharedGateway
from wgmap_chaos.lab.topology import PUBLIC

pytestmark = [pytest.mark.netns, pytest.mark.drill]
TENANT = "acme"
WEB = str(PUBLIC[0])
PORT = 7777
PACKET_BYTES = 1000
HEADER_BYTES = 28  # IPv4 and UDP
# A supervisor starts its workers by the name of this script.
OLD_AGENT = f"""#!{sys.executable}
import pathlib, sys
sys.path[1:1] = [str(pathlib.Path(__file__).with_name(name)) for name in ("common", "agent")]
from wgmap_agent.cli.main import main
sys.exit(main())
"""


@pytest.fixture
def old_agent(tmp_path: Path) -> Path:
    directory = tmp_path / "release"
    try:
        previous_release.check_out(directory)
    except SiteError:
        pytest.skip("this checkout lacks the commit of the previous release")
    portable_python.supplement(directory)
    script = directory / "wgmap-agent"
    script.write_text(OLD_AGENT)
    script.chmod(0o755)
    return script


@pytest.fixture
def gateway(tmp_path_factory: pytest.TempPathFactory, old_agent: Path) -> Iterator[SharedGateway]:
    options = "--servers=1", "--agents=0", f"--hosts={BARE_HOSTS}", "--patient"
    with running_lab(tmp_path_factory.mktemp("lab"), *options) as lab:
        shared = SharedGateway(lab)
        shared.set_up()
        for machine in shared.machines:
            machine.stop()
            machine.start(str(old_agent))
        shared.add_tenant(TENANT, "--gateway-exit")
        shared.wait_until_serving(TENANT)
        yield shared


def use_exit(gateway: SharedGateway, count: int) -> None:
    """Let the tenant's phone send UDP packets of PACKET_BYTES to the Internet."""
    with (
        open_socket(gateway.internet.netns, WEB, "udp") as server,
        open_socket(gateway.phones[TENANT].netns, WEB, "udp") as client,
    ):
        server.bind((WEB, PORT))
        server.settimeout(TIMEOUT_S)
        for _ in range(count):
            client.sendto(bytes(PACKET_BYTES - HEADER_BYTES), (WEB, PORT))
            server.recv(PACKET_BYTES)


def wait_for_session(gateway: SharedGateway) -> None:
    """Restart the phone, and wait until it reaches its gateway, which is not the exit."""
    phone = gateway.phones[TENANT]
    phone.down()
    phone.up()
    wait_until(lambda: phone.run("getent", "ahostsv4", PUBLIC_NAME, check=False), gateway.describe)


def exit_bytes(gateway: SharedGateway) -> int:
    rows = observation.admin_get(gateway.lab.file.servers[0].admin_socket, "/v1/usage")
    return next(int(row["exit_out"]) for row in rows or () if row["tenant"] == TENANT)


def wait_for_worker(machine: Machine, version: str) -> None:
    """Wait until the machine's only worker is of a release, and serves its tenant."""
    [directory] = (machine.directory / WORKERS).iterdir()

    def is_serving() -> bool:
        status = machine.status()
        is_restarted = read_orders(directory).release.startswith(f"{version}/")
        return is_restarted and bool(status and status.tenants and status.is_healthy)

    wait_until(is_serving, machine.describe)


def worker_names(machine: Machine) -> list[str]:
    return [directory.name for directory in (machine.directory / WORKERS).iterdir()]


def namespace_inode(machine: Machine) -> int:
    return (machine.directory / str(machine.slot(TENANT)) / "netns").stat().st_ino


@pytest.mark.guarantee
def test_an_upgrade_and_a_rollback_keep_the_slot_and_its_session_and_count_each_byte_once(
    gateway: SharedGateway, old_agent: Path
) -> None:
    machine = gateway.machines[0]
    wait_for_session(gateway)
    namespace = namespace_inode(machine)
    use_exit(gateway, 1)

    machine.stop(signal.SIGKILL)  # It has not reported the last bytes.
    machine.start()
    wait_for_worker(machine, __version__)
    assert worker_names(machine) == ["0-99"]  # That release's default is not this one's.
    use_exit(gateway, 2)

    machine.stop()
    machine.start(str(old_agent))
    wait_for_worker(machine, previous_release.VERSION)
    use_exit(gateway, 4)

    assert namespace_inode(machine) == namespace
    machine.stop()
    assert exit_bytes(gateway) == (1 + 2 + 4) * PACKET_BYTES


def test_a_reboot_brings_the_default_size_which_a_rollback_keeps_if_the_file_names_it(
    gateway: SharedGateway, old_agent: Path
) -> None:
    machine = gateway.machines[0]
    machine.wipe()
    machine.start()
    gateway.wait_until_serving(TENANT)
    assert worker_names(machine) == ["0-24"]
    wait_for_session(gateway)
    namespace = namespace_inode(machine)

    machine.stop()
    machine.config.write_text(f"tenants_per_worker = 25\n{machine.config.read_text()}")
    machine.start(str(old_agent))
    wait_for_worker(machine, previous_release.VERSION)
    use_exit(gateway, 1)
    assert (worker_names(machine), namespace_inode(machine)) == (["0-24"], namespace)
