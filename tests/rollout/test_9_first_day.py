"""The ten commands and the inventory of docs/deploy/first-day.md, on machines with a firewall.

These tests have machines of their own, so this file also runs alone.
"""

import json
import re
import shlex
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from rollout.first_day import FIREWALLS, GUIDE, PHONE, ROUTERS_LAN, Day
from rollout.fleet import SERVERS
from rollout.plays import Recap
from rollout.probes import ping, wait_for
from rollout.site import NETWORK, REPOSITORY, Site

pytestmark = [pytest.mark.netns, pytest.mark.timeout(3600)]
OPERATORS_FILES = ("ansible.cfg", "inventory.yml", ".wgmap/backup.key")


@pytest.fixture(scope="module")
def fleet(packages: Path) -> Iterator[Day]:
    with Site() as site:
        day = Day(site, packages, (REPOSITORY / GUIDE).read_text())
        day.check_out()
        day.make_ansible()
        day.edit_inventory()
        yield day


@pytest.fixture(scope="module", autouse=True)
def deployment(fleet: Day) -> Recap:
    return fleet.type("rollout.deploy")


def test_a_second_make_ansible_keeps_the_operators_files(fleet: Day) -> None:
    files = [fleet.checkout / name for name in OPERATORS_FILES]
    with files[0].open("a") as settings:
        settings.write("# edited\n")
    before = [file.read_text() for file in files]
    fleet.make_ansible()
    assert [file.read_text() for file in files] == before
    assert stat.S_IMODE(files[-1].stat().st_mode) == 0o600


def test_the_printed_url_serves_the_web_ui_and_sign_in_uses_the_oidc_provider(
    fleet: Day, deployment: Recap
) -> None:
    for server in SERVERS:
        url = f"https://{fleet.site.machines[server].address}:8443"
        assert url in deployment.output
        assert "<html" in fleet.browse(f"{url}/")
        # The site has no provider, so the server answers with an error that names it.
        assert "https://id.example.net" in fleet.browse(f"{url}/sign-in")


def test_a_new_tenants_phone_gets_an_answer_from_the_shared_gateway(fleet: Day) -> None:
    fleet.type("tenant add")
    fleet.connect_device(fleet.type("device add").output)
    wait_for(fleet, PHONE, fleet.ping_gateway())
    owners = [name for name in ("gw1", "gw2") if fleet.on(name, f"ip addr show to {NETWORK}.100")]
    assert len(owners) == 1, "VRRP passes the firewall"


def test_api_and_metrics_are_closed_to_a_machine_that_the_inventory_does_not_name(
    fleet: Day,
) -> None:
    addresses = [fleet.site.machines[server].address for server in SERVERS]
    probes = (
        f"(timeout 5 bash -c ': < /dev/tcp/{address}/{port}' && echo {address}:{port}) &"
        for address in addresses
        for port in (22, 8443, 9342)
    )
    opened = fleet.on(PHONE, f"{' '.join(probes)} wait").split()
    assert sorted(opened) == [f"{address}:22" for address in addresses]


def test_prometheus_scrapes_all_servers(fleet: Day) -> None:
    url = "http://127.0.0.1:9090/api/v1/query?query=up"
    ask = f"from urllib.request import urlopen; print(urlopen('{url}').read().decode())"

    def scraped() -> set[str]:
        rows = json.loads(fleet.on("mon", f"python3 -c {shlex.quote(ask)}"))["data"]["result"]
        return {row["metric"]["instance"] for row in rows if row["value"][1] == "1"}

    fleet.until(lambda: scraped() >= set(SERVERS), "Prometheus scrapes all servers")


def test_usage_counts_the_phones_packets(fleet: Day) -> None:
    def is_counted() -> bool:
        rows = json.loads(fleet.on("ms1", "wgmap usage --json"))
        return any(row["gateway_in"] and row["gateway_out"] for row in rows)

    fleet.until(is_counted, "the gateway has reported")
    assert re.search(r"^bolt\s.*[1-9]", fleet.type("usage").output, re.MULTILINE)


def test_suspending_a_tenant_cuts_its_phone_off_until_it_is_resumed(fleet: Day) -> None:
    probe = fleet.ping_gateway()
    fleet.type("tenant suspend")
    wait_for(fleet, PHONE, f"! {probe} && ! {probe} && ! {probe}")
    fleet.type("tenant resume")
    wait_for(fleet, PHONE, probe)


def test_a_second_deployment_changes_nothing_even_with_a_suspended_router(fleet: Day) -> None:
    fleet.on("ms1", "wgmap tenant suspend acme")
    fleet.until(lambda: not fleet.agent("cpe1")["registered"], "the router has heard of it")
    changed = fleet.type("rollout.deploy").changed
    fleet.on("ms1", "wgmap tenant resume acme")
    assert set(changed) >= set(FIREWALLS)
    assert not any(changed.values()), changed


def test_after_the_loss_of_all_servers_a_restore_lets_a_new_device_connect(fleet: Day) -> None:
    fleet.type("rollout.backup")
    fleet.reinstall_servers()
    fleet.type("rollout.restore")
    wait_for(fleet, "ms1", "wgmap status --check")
    wait_for(fleet, PHONE, fleet.ping_gateway())
    # The gateway has never served acme, so it must learn of it from the new servers.
    fleet.connect_device(fleet.on("ms1", "wgmap device add phone2 --tenant acme"))
    wait_for(fleet, PHONE, ping(ROUTERS_LAN))


def test_the_tests_ran_all_commands_of_the_guide_in_order(fleet: Day) -> None:
    assert fleet.typed == fleet.commands
