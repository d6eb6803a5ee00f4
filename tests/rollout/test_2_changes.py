"""Upgrades and changes to the set of servers, while packets flow and lookups continue.

A playbook is slow, so one run often checks several guarantees.
"""

import json
import logging
from pathlib import Path

import pytest

from rollout import releases
from rollout.fleet import AGENTS, SPARE, Fleet, changed, eid
from wgmap import __version__

LOG = logging.getLogger(__name__)
pytestmark = [pytest.mark.netns, pytest.mark.timeout(3600)]
RENUMBERED = 31  # the last byte of the first new address
SERVER = "wgmap-server"
BROKEN = Path("/etc/systemd/system/wgmap-server.service.d/99-broken.conf")
SYSUSERS = "/usr/bin/systemd-sysusers"  # the first command of postinst
# It lists itself and its ancestors in the ssh session, the oldest first: Ansible's module would
# otherwise see dpkg fail, and repair the damage.
HANG = """#!/bin/sh
pid=$$
until [ $pid = 1 ] || grep -q ^sshd /proc/$pid/comm; do
    pids="$pid $pids"
    pid=$(ps -o ppid= -p $pid | tr -d ' ')
done
echo $pids > /run/hanging
exec sleep infinity
"""
PACKAGE_STATE = f"dpkg-query --show --showformat='${{db:Status-Status}}' {SERVER}"
TARGETS = "/etc/prometheus/wgmap/servers.json"
NO_PROMETHEUS = (
    "--skip-tags=monitoring_service",
    '--extra-vars={"monitoring_install": false, "monitoring_prometheus": false}',
)


def test_an_upgrade_refuses_to_start_on_an_unhealthy_cluster(fleet: Fleet) -> None:
    fleet.on("ms2", f"systemctl stop {SERVER}")
    fleet.release = releases.NEXT
    recap = fleet.try_play("upgrade", "--tags", "servers")
    assert recap.code != 0
    assert "ms2 is unreachable" in recap.output
    assert {fleet.version(name) for name in fleet.servers} == {__version__}
    fleet.on("ms2", f"systemctl start {SERVER}")
    fleet.settle()


def test_an_upgrade_stops_at_the_first_server_that_fails_to_restart(fleet: Fleet) -> None:
    """The first follower fails to restart, so the other servers are left unchanged."""
    leader = fleet.status()["leader"]
    bad = next(name for name in fleet.servers if name != leader)
    fleet.on(
        bad, f"mkdir -p {BROKEN.parent} && printf '[Service]\nExecStartPre=false\n' > {BROKEN}"
    )
    before = fleet.running()
    with fleet.watch() as watched:
        try:
            recap = fleet.try_play(
                "upgrade", "--tags", "servers", "-e", "map_server_ready_timeout_s=10"
            )
            after = fleet.running(leader)
        finally:
            fleet.on(bad, f"rm -r {BROKEN.parent} && systemctl daemon-reload")
            fleet.on(bad, f"systemctl reset-failed && systemctl restart {SERVER}")
        fleet.settle()
    assert recap.code == 2
    assert f"{bad} says that" in recap.error(bad)
    assert "the same command continues from here" in recap.error(bad)
    assert after == before | {bad: None}
    LOG.info("%s", watched)
    assert watched.is_undisturbed, watched


def test_an_upgrade_killed_during_dpkg_resumes_without_packet_loss(fleet: Fleet) -> None:
    leader = fleet.status()["leader"]
    [done] = [name for name, release in fleet.running().items() if release == releases.NEXT]
    [victim] = set(fleet.servers) - {leader, done}
    untouched = fleet.property(done, SERVER, "InvocationID")
    with fleet.watch() as watched:
        kill_upgrade_in_postinst(fleet, victim)
        assert fleet.on(victim, PACKAGE_STATE) == "half-configured"
        recap = fleet.play("upgrade", "--limit", "map_servers,a2")
    LOG.info("%s", watched)
    assert fleet.on(victim, PACKAGE_STATE) == "installed"
    assert set(fleet.running().values()) == {fleet.agent("a2")["version"]} == {releases.NEXT}
    assert fleet.property(done, SERVER, "InvocationID") == untouched
    installed = [name for name in recap.changed_in("Install the release") if name in fleet.servers]
    assert recap.changed_in("Transfer leadership") == installed[-1:] == [leader]
    fleet.settle()
    assert watched.is_undisturbed, watched


def kill_upgrade_in_postinst(fleet: Fleet, server: str) -> None:
    """Start an upgrade, and kill both it and dpkg while a server's package is being configured."""
    script = fleet.site.machines[server].root / "root/hang"
    script.write_text(HANG)
    script.chmod(0o755)
    fleet.on(server, f"mount --bind /root/hang {SYSUSERS}")
    play = fleet.begin("upgrade", "--tags", "servers")
    try:
        pids = fleet.until(lambda: fleet.on(server, "cat /run/hanging"), "postinst runs", 600)
    finally:
        play.kill()
        fleet.on(server, f"umount --lazy {SYSUSERS}")
    fleet.on(server, f"kill -KILL {pids}", check=False)  # The session's shell may have ended.


def test_an_upgrade_skips_upgraded_machines_and_an_unreachable_agent(fleet: Fleet) -> None:
    fleet.site.kill("a1")
    recap = fleet.try_play("upgrade")
    assert recap.code == 4, "it says that a host was not reached"
    assert (set(recap.failed.values()), recap.unreachable) == ({0}, {"a1"})
    assert set(changed(recap, (*fleet.servers, "a2")).values()) == {0}
    assert fleet.agent("a3")["version"] == releases.NEXT
    fleet.site.boot(["a1"])
    fleet.settle()


def test_a_rollback_repairs_a_server_that_cannot_start_without_packet_loss(fleet: Fleet) -> None:
    fleet.release = __version__
    with fleet.watch() as watched:
        fleet.on("ms3", f"chmod -x /usr/bin/{SERVER} && systemctl restart --no-block {SERVER}")
        fleet.until(lambda: fleet.running()["ms3"] is None, "ms3 is down")
        fleet.play("rollback")
    LOG.info("%s", watched)
    assert set(fleet.running().values()) == {__version__}
    assert {fleet.agent(name)["version"] for name in AGENTS} == {__version__}
    fleet.settle()
    assert watched.is_undisturbed, watched


def test_a_deployment_skips_unreachable_machines_and_keeps_installed_releases(fleet: Fleet) -> None:
    off = {"ms1", "a1"}
    for name in off:
        fleet.site.kill(name)
    fleet.on("a3", "systemctl stop wgmap-agent")
    recap = fleet.try_play("deploy", "-e", f"common_version={releases.NEXT}")
    assert recap.code == 4, "it says that a host was not reached"
    assert set(recap.failed.values()) == {0}
    assert recap.unreachable >= off
    assert recap.changed["ms2"] == recap.changed["a2"] == 0
    assert fleet.agent("a3")["version"] == __version__, "the play came to its end"
    fleet.site.boot(off)
    fleet.settle()


def test_a_rebooted_machine_rejoins_without_a_playbook(fleet: Fleet) -> None:
    with fleet.watch() as watched:
        fleet.site.kill("ms2")
        fleet.site.boot(["ms2"])
        fleet.settle()
    LOG.info("%s", watched)
    assert watched.is_undisturbed, watched


def test_adding_and_removing_a_server_updates_the_scrape_targets(fleet: Fleet) -> None:
    address = fleet.site.machines[SPARE].address
    certificates = fleet.site.directory / ".wgmap/api.crt"
    fleet.monitors.append("a3")
    try:
        with fleet.watch() as watched:
            fleet.servers.append(SPARE)
            fleet.play("add_server", "-e", f"server={SPARE}", *NO_PROMETHEUS)
            fleet.settle()
            certificate = fleet.on(SPARE, "cat /etc/wgmap/api.crt")
            assert certificate in certificates.read_text()
            assert address in fleet.on("a3", f"cat {TARGETS}")
            fleet.play("remove_server", "-e", f"server={SPARE}", *NO_PROMETHEUS)
            fleet.servers.remove(SPARE)
            fleet.settle()
        assert certificate not in certificates.read_text()
        assert address not in fleet.on("a3", f"cat {TARGETS}")
    finally:
        fleet.monitors.clear()
        fleet.on("a3", "rm -rf /etc/prometheus")
    LOG.info("%s", watched)
    assert watched.is_undisturbed, watched
    assert fleet.remains(SPARE) == ""


def test_a_server_that_was_destroyed_is_replaced(fleet: Fleet) -> None:
    fleet.site.kill("ms2")
    fleet.site.wipe("ms2")
    with fleet.watch() as watched:
        fleet.site.boot(["ms2"])
        refused = fleet.try_play("servers", "--limit", "ms2")
        assert "replace_server -e server=ms2" in refused.output
        fleet.play("replace_server", "-e", "server=ms2")
        fleet.settle()
    LOG.info("%s", watched)
    assert watched.is_undisturbed, watched


def test_all_servers_get_new_addresses_and_a_reinstalled_agent_keeps_its_own(fleet: Fleet) -> None:
    before = fleet.peers()["a1"]
    fleet.site.kill("a1")
    fleet.site.wipe("a1")
    for number, name in enumerate(fleet.servers, RENUMBERED):
        fleet.site.kill(name)
        fleet.site.renumber(name, number)
    fleet.site.boot([*fleet.servers, "a1"])
    fleet.play("deploy")
    fleet.settle()
    listed = json.loads(fleet.on("ms1", "wgmap --json server list"))["servers"]
    assert {entry["name"]: entry["endpoint"] for entry in listed} == {
        name: f"{fleet.site.machines[name].address}:51822" for name in fleet.servers
    }
    after = fleet.peers()["a1"]
    assert after["prefixes"] == before["prefixes"]
    assert after["control_key"] != before["control_key"]
    fleet.until(lambda: fleet.on("a1", f"ping -nc1 -W2 {eid('a3')}"), "a1 reaches a3")
