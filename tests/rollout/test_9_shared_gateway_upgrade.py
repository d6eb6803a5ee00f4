"""A shared gateway goes from release 0.3 to this one and back, by the playbooks and by apt.

A phone pings all the time. Before and after each change of a release it sends a known number of
bytes through the exit, which the usage must show exactly.

These tests have machines of their own, so this file also runs alone.
"""

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from rollout import release_0_3, suites
from rollout.exit_usage import ExitUsage, with_exit
from rollout.fleet import SPARE
from rollout.gateways import CLOSE_API, GATEWAY, OPEN_API, SEATS, GatewayFleet
from rollout.site import Site
from wgmap import __version__

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(suites.CHOSEN.name != "bookworm", reason="it needs the packages of 0.3"),
]
OLD = release_0_3.VERSION
OLD_UNITS = [f"wgmap-tenant-{name}@{slot}" for name in ("agent", "resolver") for slot in (0, 1)]


class Pair(GatewayFleet):
    """One server, and a pair with two tenants. The first one has the phone and an exit."""

    def __init__(self, site: Site, packages: Path) -> None:
        super().__init__(site, packages, ["ms1"])
        self._usage = ExitUsage(self, "acme", SPARE, SEATS)

    def use_exit(self) -> None:
        self.check_phone()
        self._usage.send()

    def check_usage(self) -> None:
        self.check_phone()
        self._usage.check()

    def takeovers(self) -> int:
        """Return how often keepalived has taken the address, on both machines."""
        journals = (self.on(name, "journalctl --unit wgmap-tenants-vrrp") for name in SEATS)
        return sum(journal.count("Entering MASTER STATE") for journal in journals)

    def wait_until_served(self, name: str) -> None:
        self.until(lambda: self.problems(name) == ["", ""], f"{name} serves both tenants")

    def apt_install(self, name: str, release: str) -> None:
        """Install a release on a machine, and wait until its supervisor has restarted."""
        [file] = self.packages.rglob(f"wgmap-agent_{release}-*.deb")
        shutil.copy(file, self.site.machines[name].root / "mnt")
        options = "--yes --allow-downgrades --no-install-recommends"
        self.on(
            name, f"apt-get install {options} /mnt/{file.name} && systemctl start wgmap-tenants"
        )

    @contextmanager
    def losing_no_ping(self) -> Iterator[None]:
        self.on(
            SPARE, f"systemd-run --unit ping -pStandardOutput=truncate:/run/ping ping {GATEWAY}"
        )
        yield
        output = self.on(SPARE, "sleep 3 && systemctl stop ping && cat /run/ping")
        answered = [int(number) for number in re.findall(r"icmp_seq=(\d+) ttl", output)]
        assert answered == list(range(1, len(answered) + 1))
        assert answered


@pytest.fixture(scope="module")
def fleet(packages: Path) -> Iterator[Pair]:
    with Site() as site:
        dist = site.directory / "dist"
        shutil.copytree(packages, dist)
        shutil.copytree(release_0_3.packages(), dist / "earlier")
        pair = Pair(site, dist)
        # Release 0.3 must not get this setting, and the first worker must have it.
        pair.variables["shared_gateway_tenants_per_worker"] = 1
        pair.release = OLD
        pair.play("deploy")
        file = pair.add_tenant("acme", "--gateway-exit")
        pair.add_tenant("bolt")
        for name in SEATS:
            pair.wait_until_served(name)
        pair.connect_phone(with_exit(file))
        pair.on(SPARE, f"systemd-run ping {GATEWAY}")
        yield pair


def change_by_playbook(fleet: Pair, playbook: str, release: str, units: list[str]) -> None:
    [active] = fleet.owners()
    [standby] = set(SEATS) - {active}
    takeovers = fleet.takeovers()
    fleet.use_exit()
    fleet.release = release
    recap = fleet.play(playbook)
    assert recap.changed_in("Install the release") == ["ms1", standby, active]
    for name in SEATS:
        assert fleet.version(name) == release
        assert fleet.problems(name) == ["", ""]
        assert fleet.tenants_units(name) == units
    fleet.check_usage()
    assert (fleet.owners(), fleet.takeovers()) == ([standby], takeovers + 1)


def change_by_apt(fleet: Pair, release: str, units: list[str]) -> None:
    [active] = fleet.owners()
    [standby] = set(SEATS) - {active}
    with fleet.losing_no_ping():
        fleet.apt_install(standby, release)
        fleet.wait_until_served(standby)

    # No last report gets through, so only the counters in the kernel have these bytes.
    fleet.on("ms1", CLOSE_API)
    try:
        fleet.use_exit()
        fleet.apt_install(active, release)
    finally:
        fleet.on("ms1", OPEN_API)
    fleet.wait_until_served(active)
    for name in SEATS:
        assert fleet.version(name) == release
        assert fleet.tenants_units(name) == units
        assert fleet.on(name, "pgrep --count dnsmasq") == "2"
    fleet.check_usage()


def test_the_playbook_upgrades_with_one_failover_and_keeps_the_isolation(fleet: Pair) -> None:
    workers = ["wgmap-tenants-worker@0", "wgmap-tenants-worker@1"]
    change_by_playbook(fleet, "upgrade", __version__, workers)
    for name in SEATS:
        assert "wgmap-tenants-worker@0-" not in fleet.on(name, "journalctl")


def test_apt_returns_to_release_0_3_though_that_refuses_a_setting(fleet: Pair) -> None:
    change_by_apt(fleet, OLD, OLD_UNITS)


def test_apt_upgrades_the_standby_and_the_active_machine(fleet: Pair) -> None:
    for name in SEATS:
        fleet.on(name, "rm /etc/wgmap/tenants.toml.upgrade")
    change_by_apt(fleet, __version__, ["wgmap-tenants-worker@0-99"])


def test_the_playbook_rolls_back_with_one_failover(fleet: Pair) -> None:
    change_by_playbook(fleet, "rollback", OLD, OLD_UNITS)
