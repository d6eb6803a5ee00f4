"""A shared gateway goes from release 0.3 to this one and back, by the playbooks and by apt.

A phone pings all the time. Before and after each change of a release it sends a known number of
bytes through the exit, which the usage must show exactly.

These tests have machines of their own, so this file also runs alone.
"""

import json
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from rollout import release_0_3, suites
from rollout.commands import run
from rollout.fleet import SPARE
from rollout.gateways import CLOSE_API, GATEWAY, OPEN_API, SEATS, GatewayFleet
from rollout.site import CONTROL_HOST, NETWORK, Site
from wgmap import __version__

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(suites.CHOSEN.name != "bookworm", reason="it needs the packages of 0.3"),
]
OLD = release_0_3.VERSION
PUBLIC = "203.0.113.53"  # on the control host
BURST_BYTES = 10_000  # in each direction
BURST = f"ping -nq -c10 -i0.1 -W9 -s972 {PUBLIC}"
OLD_UNITS = [f"wgmap-tenant-{name}@{slot}" for name in ("agent", "resolver") for slot in (0, 1)]


class Pair(GatewayFleet):
    """One server, and a pair with two tenants. The first one has the phone and an exit."""

    bursts = 0

    def use_exit(self) -> None:
        self.check_phone()
        self.on(SPARE, BURST)
        self.bursts += 1

    def check_usage(self) -> None:
        """Send a last burst, after which bytes that were lost or counted twice would show."""

        def totals() -> set[int]:
            [usage] = json.loads(self.on("ms1", "wgmap usage --json --tenant acme"))
            return {usage["exit_in"], usage["exit_out"]}

        self.use_exit()
        wanted = self.bursts * BURST_BYTES
        self.until(lambda: min(totals()) >= wanted, f"the usage reaches {wanted} bytes")
        assert totals() == {wanted}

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
        pair = Pair(site, dist, ["ms1"])
        run("ip", "-n", site.bridge, "address", "add", PUBLIC, "dev", "br0")
        for name in SEATS:
            pair.on(name, f"ip route add default via {NETWORK}.{CONTROL_HOST}")
        # Release 0.3 must not get this setting, and the first worker must have it.
        pair.variables["shared_gateway_tenants_per_worker"] = 1
        pair.release = OLD
        pair.play("deploy")
        file = pair.add_tenant("acme", "--gateway-exit")
        pair.add_tenant("bolt")
        for name in SEATS:
            pair.wait_until_served(name)
        pair.connect_phone(file.replace("AllowedIPs = ", f"AllowedIPs = {PUBLIC}/32, "))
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
