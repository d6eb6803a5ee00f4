"""The units work on machines that have settings and programs of their own, and disturb none."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from packaged.site import BUILD, Machine, Site, override
from packaged.traffic import connected, megabyte_arrives
from support.waiting import wait_until

pytestmark = pytest.mark.netns
LAN_ADDRESS = "198.51.100.1/24"


def test_the_daemons_use_the_kernels_wireguard(site: Site) -> None:
    assert "wgm-ctl" in site.ms1.run("ip link show type wireguard")
    assert "wgm-data" in site.web1.run("ip link show type wireguard")
    assert site.web1.run("systemctl list-units --no-legend wgmap-*-wg@*") == ""
    assert megabyte_arrives(site)


def test_a_new_site_has_no_problems(site: Site) -> None:
    site.wgmap("doctor")
    site.web1.run("wgmap-agent doctor")
    site.web1.run("wgmap-agent status --check")


def test_the_server_takes_backups_inside_its_sandbox(site: Site) -> None:
    def has_backup() -> bool:
        [server] = json.loads(site.wgmap("status --json"))["servers"]
        return server["backup_age_s"] is not None

    wait_until(has_backup, "the status shows a backup")
    latest = Path("/var/lib/wgmap/backups/latest")
    assert latest.owner() == "wgmap-server"
    assert latest.stat().st_mode & 0o777 == 0o600


def test_the_servers_package_can_be_monitored(site: Site) -> None:
    files = {file.name for file in Path("/usr/share/wgmap-server").iterdir()}
    assert files == {"alerts.yml", "dashboard.json"}
    with site.ms1.namespace.entered(), closing(HTTPConnection("127.0.0.1", 9342)) as connection:
        connection.request("GET", "/metrics")
        page = connection.getresponse().read().decode()
    assert "\nwgmap_server_backup_timestamp_seconds " in page
    for process in ("supervisor", "replica", "responder", "admin"):
        assert f'\nprocess_resident_memory_bytes{{process="{process}"}} ' in page


def test_the_packages_make_no_machine_track_its_connections(site: Site) -> None:
    """The kernel would refuse connections of all programs once its table is full."""

    def tracked(machine: Machine) -> int:
        with connected(site.web2, machine, machine.address):
            return int(machine.run("sysctl -n net.netfilter.nf_conntrack_count"))

    site.web1.run("modprobe nf_conntrack")
    for machine in (site.web1, site.ms1):
        assert tracked(machine) == 0
        with machine.dropping("ct mark 1", "ct mark 1"):
            assert tracked(machine) > 0, "a single stateful rule would show"


def test_machines_that_boot_with_ipv6_switched_off_work(site: Site) -> None:
    setting = "net.ipv6.conf.default.disable_ipv6"
    with site.web1.sysctl(setting, 1), site.ms1.sysctl(setting, 1):
        with site.web1.rebooting():
            site.ms1.run("systemctl stop wgmap-server")
            site.ms1.run("ip link delete wgm-ctl")
            site.ms1.run("ip link delete wgm-mesh")
            site.ms1.run("systemctl start wgmap-server")
        site.renew_tunnel("direct")


@pytest.fixture
def networkd(site: Site) -> Iterator[None]:
    """Give web1 a link that Debian 13's systemd-networkd manages. Debian 12's deletes no rules."""
    libraries = "/mnt/x86_64-linux-gnu"
    loader = f"{libraries}/ld-linux-x86-64.so.2 --library-path {libraries}:{libraries}/systemd"
    override(
        "systemd-networkd",
        f"BindReadOnlyPaths={BUILD}/networkd/usr/lib:/mnt",
        "ReadOnlyPaths=/sys",  # Then it does not wait for udev.
        "ExecStart=",
        f"ExecStart=!!{loader} /mnt/systemd/systemd-networkd",
    )
    network = f"[Match]\nName=lan0\n[Network]\nAddress={LAN_ADDRESS}\n"
    Path("/etc/systemd/network/lan0.network").write_text(network)
    with site.web1.changed("ip link add lan0 type dummy", "ip link delete lan0"):
        yield
        site.web1.run("systemctl stop systemd-networkd.socket systemd-networkd")


@pytest.mark.usefixtures("networkd")
def test_networkd_leaves_the_policy_rules_alone(site: Site) -> None:
    web1 = site.web1
    # A running agent would repair the rules.
    with web1.changed("systemctl stop wgmap-agent", "systemctl start wgmap-agent"):
        rules = web1.run("ip rule")
        web1.run("systemctl restart systemd-networkd")
        wait_until(lambda: LAN_ADDRESS in web1.run("ip address show lan0"), "networkd has worked")
        assert web1.run("ip rule") == rules
        assert megabyte_arrives(site)


def test_a_port_in_use_is_named_and_taken_once_it_is_free(site: Site) -> None:
    web1 = site.web1
    with ExitStack() as stack:
        with web1.rebooting():
            other_vpn = web1.changed("ip link add other up type wireguard", "ip link delete other")
            stack.enter_context(other_vpn)
            web1.run("wg set other listen-port 51820")
        wait_until(lambda: "in use" in web1.state(), web1.state)
    site.renew_tunnel("direct")
