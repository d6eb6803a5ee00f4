"""The ten commands and the inventory of docs/deploy/first-day.md, on machines with a firewall.

These tests have machines of their own, so this file also runs alone.
"""

import json
import os
import re
import shlex
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from rollout import mirror, suites
from rollout.commands import run
from rollout.fleet import SERVERS, Fleet
from rollout.plays import Play, Recap
from rollout.probes import ping, wait_for
from rollout.site import CONTROL_HOST, NETWORK, REPOSITORY, Site
from scripts.package import own_architecture
from wgmap import __version__

pytestmark = [pytest.mark.netns, pytest.mark.timeout(3600)]
PAGE = (REPOSITORY / "docs/deploy/first-day.md").read_text()
[INVENTORY] = re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)
COMMANDS = "".join(re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)).splitlines()
PHONE = "phone"  # the only machine that the inventory does not name
OTHERS = ("gw1", "gw2", "mon", "cpe1", PHONE)
ROUTERS_LAN = "10.20.50.1"
UFW = "ufw allow ssh && ufw --force enable"
FIREWALLS = dict.fromkeys(("ms1", "ms2", "gw1", "gw2", "mon", "cpe1"), UFW) | {
    "ms3": "systemctl start firewalld"
}
OPERATORS_FILES = ("ansible.cfg", "inventory.yml", "backup.key")


class Day(Fleet):
    """The machines of the first-day guide, and a copy of the checkout to run its commands in."""

    def __init__(self, site: Site, packages: Path) -> None:
        super().__init__(site, packages, SERVERS, OTHERS)
        self.checkout = site.directory / "checkout"
        self.typed: list[str] = []
        self._activate = "true"
        self._editor = "false"
        self._copy_checkout()
        self._configure_ssh()

    def mend(self) -> None:
        """Skip recovery after a failed test, because each step depends on the previous one."""

    def prepare(self, name: str) -> None:
        """Give an empty machine the prerequisites that the first-day guide assumes."""
        if name in ("ms1", "mon"):
            mirror.provide(self.site.machines[name].root)
        if name == "ms1":
            self.on(name, "apt-get update && apt-get install --yes sudo")
        self.on(name, FIREWALLS[name])

    def make_ansible(self) -> None:
        """Run the guide's `make ansible`, outside the test network because it needs PyPI."""
        command = self._take("make ansible")
        run("env", f"--chdir={self.checkout}", *self._shell(command), timeout_s=suites.BUILD_S)
        self._activate = command.partition(" && ")[2]

    def edit_inventory(self) -> None:
        """Make the editor save the guide's inventory, with the test machines' addresses."""
        text = INVENTORY.replace("198.51.100.0/24", f"{NETWORK}.{CONTROL_HOST}/32")
        text = text.replace("# ansible_user: admin", "ansible_user: root")
        text = re.sub(
            r"(\w+):[^:]*ansible_host: ([\d.]+)",
            lambda host: host[0].replace(host[2], self.site.machines[host[1]].address),
            text,
        )
        edited = self.site.directory / "edited.yml"
        edited.write_text(text.replace("192.0.2.", f"{NETWORK}."))
        self._editor = f"cp {edited}"
        self.type("$EDITOR")

    def type(self, words: str) -> Recap:
        """Run the guide's command that contains these words; it must succeed."""
        command = self._take(words)
        ssh_config = f"mount --bind {self.site.directory}/ssh_config /etc/ssh/ssh_config"
        script = f"{ssh_config} && cd {self.checkout} && {self._activate} && {command}"
        inside = "ip", "netns", "exec", self.site.bridge, "unshare", "--mount"
        with self.site.log.open("a") as log:
            print(f"== {command}", file=log)
        recap = Play(words, [*inside, *self._shell(script)], dict(os.environ), self.site.log).wait()
        assert recap.code == 0, f"{command}: exit code {recap.code}\n{recap.output[-6000:]}"
        return recap

    def browse(self, url: str) -> str:
        """Fetch a page from the control host, trusting only api.crt."""
        trust = "--noproxy", "*", "--cacert", self.checkout / "api.crt"
        return run("ip", "netns", "exec", self.site.bridge, "curl", "-sS", *trust, url)

    def connect_phone(self, printed: str) -> None:
        """Replace the phone's WireGuard configuration with the output of `wgmap device add`."""
        file = "\n".join(re.findall(r"^(?:\[\w+\]|\w+ = .*)$", printed, re.MULTILINE))
        self.on(PHONE, "systemctl stop wg-quick@phone")
        self.on(PHONE, f"echo {shlex.quote(file)} > /etc/wireguard/phone.conf")
        self.on(PHONE, "systemctl start wg-quick@phone")

    def ping_gateway(self) -> str:
        """Return the command with which the phone probes its gateway, also its DNS server."""
        dns = self.on(PHONE, "grep ^DNS /etc/wireguard/phone.conf")
        return ping(re.findall(r"\d+(?:\.\d+){3}", dns)[0])

    def _take(self, words: str) -> str:
        [command] = (line for line in COMMANDS if words in line)
        if command not in self.typed:
            self.typed.append(command)
        return command

    def _shell(self, script: str) -> list[str]:
        return [
            "env",
            f"SUITES={suites.CHOSEN.name}",
            f"EDITOR={self._editor}",
            f"ANSIBLE_HOME={self.site.directory}/ansible",
            # The site ends the shared connections that have these names.
            f"ANSIBLE_SSH_CONTROL_PATH={self.site.directory}/ssh-%%h",
            *("bash", "-c", script),
        ]

    def _copy_checkout(self) -> None:
        """Copy the sources, and their packages to where `make packages` would have put them."""
        for name in ("agent", "cluster", "common", "deploy", "requirements", "scripts"):
            without_caches = shutil.ignore_patterns("__pycache__")
            shutil.copytree(REPOSITORY / name, self.checkout / name, ignore=without_caches)
        for name in ("Makefile", "pyproject.toml", "README.md", "LICENSE"):
            shutil.copy2(REPOSITORY / name, self.checkout)
        for folder in (own_architecture(), f"apt/pool/{suites.CHOSEN.name}"):
            target = self.checkout / "dist" / folder
            target.mkdir(parents=True)
            for package in self.packages.glob(f"*_{__version__}-*.deb"):
                shutil.copy(package, target)

    def _configure_ssh(self) -> None:
        hosts = (
            f"Host {name}\nHostName {host.address}" for name, host in self.site.machines.items()
        )
        common = (
            "Host *",
            "User root",
            f"IdentityFile {self.site.key}",
            "StrictHostKeyChecking no",
            "UserKnownHostsFile /dev/null",
            "LogLevel ERROR\n",
        )
        (self.site.directory / "ssh_config").write_text("\n".join((*hosts, *common)))


@pytest.fixture(scope="module")
def fleet(packages: Path) -> Iterator[Day]:
    with Site() as site:
        day = Day(site, packages)
        for name in FIREWALLS:
            day.prepare(name)
        day.on(
            "cpe1",
            "ip link add eth1 up type veth peer name lan && ip link set lan up"
            f" && ip address add {ROUTERS_LAN}/24 dev eth1",
        )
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
    fleet.connect_phone(fleet.type("device add").output)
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
    for name in SERVERS:
        fleet.site.kill(name)
        fleet.site.wipe(name)
        # The network namespace outlives its machine.
        run("ip", "netns", "exec", fleet.site.machines[name].netns, "nft", "flush", "ruleset")
    fleet.site.boot(SERVERS)
    for name in SERVERS:
        fleet.prepare(name)
    fleet.type("rollout.restore")
    wait_for(fleet, "ms1", "wgmap status --check")
    wait_for(fleet, PHONE, fleet.ping_gateway())
    # The gateway has never served acme, so it must learn of it from the new servers.
    fleet.connect_phone(fleet.on("ms1", "wgmap device add phone2 --tenant acme"))
    wait_for(fleet, PHONE, ping(ROUTERS_LAN))


def test_the_tests_ran_all_commands_of_the_guide_in_order(fleet: Day) -> None:
    assert fleet.typed == COMMANDS
