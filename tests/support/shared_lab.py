"""The lab that most end-to-end tests share: servers ms1 to ms3 and agents a1 to a4.

Each worker of pytest has its own, until it comes to a file that needs none. Modules with the
marker ``one_server`` share a patient lab that has only ms1.

After each test, faults are reset and the lab's health is checked. If the lab stays unhealthy, that
test fails and the next one gets a new lab. A test must itself restart the daemons that it kills,
and restore the addresses and peers that it changes.
"""

import os
import signal
from collections.abc import Generator, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from support import stalls
from support.lab import Lab, running_lab
from support.waiting import wait_until
from wgmap.errors import WgmapError
from wgmap_chaos.faults import processes
from wgmap_chaos.lab import commands, observation, topology
from wgmap_chaos.lab.netem import RelayControl, RelayError
from wgmap_chaos.lab.underlay import RELAY_NAME

OWN_TABLES = " wgmap"  # The names of the product's nftables tables begin like this.
ONE_SERVER = "--servers=1", "--patient"
THREE_SERVERS = ("--patient",) if stalls.SEED else ()


class SharedLab:
    """Starts the lab on first use, and again after a test has broken it."""

    def __init__(self, directories: pytest.TempPathFactory, stack: ExitStack) -> None:
        self._directories = directories
        self._stack = stack
        self._lab: Lab | None = None
        self._options: tuple[str, ...] = ()

    def acquire(self, options: tuple[str, ...] = THREE_SERVERS) -> Lab:
        """Return the lab. ``WGMAP_LAB=DIR`` names a lab that runs already, and keeps running."""
        if "WGMAP_LAB" in os.environ:
            return Lab(Path(os.environ["WGMAP_LAB"]))
        if self._lab is None or options != self._options:
            self.close()
            directory = self._directories.mktemp("lab")
            self._lab = self._stack.enter_context(running_lab(directory, *options))
            self._options = options
        return self._lab

    def release(self, lab: Lab) -> None:
        """Reset faults and wait for health; raises AssertionError after taking the lab down."""
        try:
            reset_faults(lab)
            wait_until(lambda: not problems(lab), lambda: f"the lab is healthy: {problems(lab)}")
        except BaseException:
            self._lab = None
            with self._stack.pop_all():  # The failure report then has the hosts' last messages.
                raise

    def close(self) -> None:
        """Take the lab down, if it runs; raises AssertionError if anything is left of it."""
        self._lab = None
        self._stack.close()


_SHARED_LAB = pytest.StashKey[SharedLab]()


def reset_faults(lab: Lab) -> None:
    """Remove delay, loss and added firewall tables, and resume paused daemons."""
    with suppress(RelayError):  # Without delay or loss no relay runs.
        RelayControl(topology.paths(lab.directory).socket(RELAY_NAME)).divert([])
        commands.set_quality(lab.directory, 0, 0, 0, 0)

    inventory = lab.file
    for host in inventory.members:
        for table in lab.run(host.netns, "nft", "list tables").splitlines():
            if OWN_TABLES not in table:
                lab.run(host.netns, "nft", f"delete {table}")

    pids = [agent.pids["agent"] for agent in inventory.agents]
    for server in inventory.servers:
        pids += observation.server_pids(server.netns, server.state_dir).values()
    processes.send(pids, signal.SIGCONT)


def problems(lab: Lab) -> list[str]:
    """Return the differences between the lab and a healthy one."""
    inventory = lab.file
    try:
        servers = lab.status()["servers"]
        mappings = [lab.resolve(agent.eids[0]) for agent in inventory.agents]
    except WgmapError as error:
        return [f"{inventory.servers[0].name} does not answer: {error}"]

    messages = [
        f"{server['name']} is not authoritative ({server['state']})"
        for server in servers
        if not server["authoritative"]
    ]
    for agent, mapping in zip(inventory.agents, mappings, strict=True):
        status = lab.agent_status(agent)
        addresses = [endpoint["address"] for endpoint in mapping["endpoints"]]
        if status is None:
            messages.append(f"{agent.name} does not answer")
        elif not status["registered"] or str(agent.underlay[0]) not in addresses:
            messages.append(f"{agent.name} is not registered at {agent.underlay[0]}")
    return messages


@pytest.fixture(scope="session")
def shared_lab(
    tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config
) -> Iterator[SharedLab]:
    with ExitStack() as stack:
        pytestconfig.stash[_SHARED_LAB] = SharedLab(tmp_path_factory, stack)
        yield pytestconfig.stash[_SHARED_LAB]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Take the lab down before a file that does not begin with it, to free its CPU time."""
    yield
    is_new_file = nextitem is not None and nextitem.path != item.path
    is_needed = "shared_lab" in getattr(nextitem, "fixturenames", ())
    if is_new_file and not is_needed and _SHARED_LAB in item.config.stash:
        item.config.stash[_SHARED_LAB].close()


@pytest.fixture
def lab(request: pytest.FixtureRequest, shared_lab: SharedLab) -> Iterator[Lab]:
    """The shared lab, which is checked after the test."""
    has_one_server = request.node.get_closest_marker("one_server")
    running = shared_lab.acquire(ONE_SERVER if has_one_server else THREE_SERVERS)
    yield running
    shared_lab.release(running)


@pytest.fixture
def disposable_lab(shared_lab: SharedLab) -> Iterator[Lab]:
    """The shared lab for a test that damages it for good. Such tests run last in their file."""
    if "WGMAP_LAB" in os.environ:
        pytest.skip("would damage the lab of WGMAP_LAB")
    yield shared_lab.acquire()
    shared_lab.close()
