"""Deployment to empty machines connects the agents, and a second run changes nothing."""

import itertools
import json
import re
import sys
from pathlib import Path

import pytest

from rollout.commands import run
from rollout.fleet import AGENTS, Fleet, eid
from wgmap.protocol.joining import START
from wgmap_chaos.lab.ping import first_reply_ms

pytestmark = [pytest.mark.netns, pytest.mark.timeout(3600)]
REPLY_S = 5.0
HANDSHAKE = """
import socket, ssl, sys
_, host, certificates = sys.argv
connection = socket.create_connection((host, 8443))
ssl.create_default_context(cafile=certificates).wrap_socket(connection, server_hostname=host)
"""


def test_a_check_mode_run_on_empty_machines_changes_nothing(fleet: Fleet) -> None:
    recap = fleet.play("deploy", "--check")
    assert set(recap.changed) >= {*fleet.servers, *AGENTS}
    for name in (*fleet.servers, *AGENTS):
        assert fleet.remains(name) == ""


def test_all_agents_are_registered_after_a_deployment(fleet: Fleet) -> None:
    output = fleet.play("deploy").output
    assert "fatal:" not in output
    assert f"https://{fleet.site.machines['ms1'].address}:8443" in output
    fleet.settle()
    peers = fleet.peers()
    assert sorted(peers) == sorted(AGENTS)
    assert all(peer["registered"] for peer in peers.values())


def test_hosts_join_with_invitations_that_appear_in_no_log(fleet: Fleet) -> None:
    invitations = json.loads(fleet.on("ms1", "wgmap --json invitation list"))
    assert {row["state"] for row in invitations} == {"used"}
    assert {row["last"] for row in invitations} >= set(AGENTS)
    journal = "journalctl --output=export | tr -cd '[:print:]'"
    logs = [fleet.on(name, journal) for name in (*fleet.servers, *AGENTS)]
    assert not re.search(rf"{START}[\w-]{{80}}", " ".join((*logs, fleet.site.log.read_text())))


@pytest.mark.parametrize("machine", ["ms1", "a1"])
def test_the_installed_packages_have_no_test_harness(fleet: Fleet, machine: str) -> None:
    modules = fleet.on(machine, "find /usr/lib/wgmap-* -type d -printf '%f\\n'").split()
    assert "wgmap" in modules
    assert "wgmap_chaos" not in modules


def test_the_certificates_beside_the_inventory_verify_every_server(fleet: Fleet) -> None:
    site = fleet.site
    client = "ip", "netns", "exec", site.bridge, sys.executable, "-c", HANDSHAKE
    for name in fleet.servers:
        run(*client, site.machines[name].address, site.directory / ".wgmap/api.crt")


def test_a_repeated_deployment_changes_nothing(fleet: Fleet) -> None:
    for arguments in ((), ("--check", "--limit", "ms2,a1")):
        recap = fleet.play("deploy", *arguments)
        assert set(recap.changed.values()) == {0}, (arguments, recap.changed, recap.output[-8000:])


@pytest.mark.parametrize(("source", "target"), list(itertools.permutations(AGENTS, 2)))
def test_agents_reach_each_other(fleet: Fleet, source: str, target: str) -> None:
    netns = fleet.site.machines[source].netns
    assert first_reply_ms(netns, eid(target), REPLY_S) is not None


def test_every_server_takes_backups(fleet: Fleet) -> None:
    def ages() -> list[int | None]:
        return [server["backup_age_s"] for server in fleet.status("ms1")["servers"]]

    fleet.until(lambda: None not in ages(), "each server has a backup")


def test_private_keys_never_leave_the_machine_that_generated_them(fleet: Fleet) -> None:
    secrets = {}
    for name in (*fleet.servers, *AGENTS):
        found = fleet.on(name, "find /var/lib/wgmap* -name '*.key' -printf '%m %u %p\\n'").split(
            "\n"
        )
        assert len(found) == 2, found
        for line in found:
            mode, user, path = line.split()
            assert (mode, user[:6]) == ("600", "wgmap-"), line
            secrets[name, path] = fleet.on(name, f"cat {path}")
    for name in fleet.servers:
        secrets[name, "api"] = fleet.on(name, "sed -n 2p /etc/wgmap/api.key")
    assert len(set(secrets.values())) == len(secrets)
    written = [fleet.site.log, *filter(Path.is_file, fleet.site.directory.iterdir())]
    for text in (path.read_text() for path in written):
        assert not any(secret in text for secret in secrets.values())
