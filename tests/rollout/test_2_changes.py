"""Upgrades and changes to the set of servers, while packets flow and lookups continue."""

import json
import logging
import shlex
from pathlib import Path

import pytest

from rollout import releases
from rollout.fleet import AGENTS, SPARE, Fleet, eid
from wgmap import __version__

LOG = logging.getLogger(__name__)
pytestmark = [pytest.mark.netns, pytest.mark.timeout(3600)]
RENUMBERED = 31  # the last byte of the first new address
INSTALLS = "wgmap-install.service"
BROKEN = Path("/etc/systemd/system/wgmap-server.service.d/99-broken.conf")
# Lists the files that pip recorded for a release and that are missing or have another size.
DAMAGED = """
import importlib.metadata, pathlib, sys
for lib in pathlib.Path("/opt/wgmap/releases", sys.argv[1], "lib").glob("python3*/site-packages"):
    for one in importlib.metadata.distributions(path=[str(lib)]):
        for file in one.files:
            path = file.locate()
            if not path.exists() or file.size not in (None, path.stat().st_size):
                print(file)
"""


def test_a_play_that_is_killed_in_the_middle_of_pip_is_repeated_at_once(
    fleet: Fleet, wheelhouses: tuple[Path, Path]
) -> None:
    """The killed play's tasks keep running on the hosts, and must not disturb the next play."""
    fleet.wheelhouse = wheelhouses[1]
    before = fleet.running()
    first = fleet.begin("deploy", "--tags", "servers")
    fleet.until(lambda: all(installs(fleet, name) for name in fleet.servers), "pip runs")
    fleet.on("ms1", f"systemctl kill -s STOP {INSTALLS}")  # pip never finishes there
    first.kill()
    assert installs(fleet, "ms1"), "it continues without the play"
    fleet.play("deploy", "--tags", "servers")
    for name in fleet.servers:
        assert not installs(fleet, name)
        assert fleet.on(name, f"python3 -c {shlex.quote(DAMAGED)} {releases.NEXT}") == ""
        assert fleet.on(name, f"cat /opt/wgmap/releases/{releases.NEXT}/complete") == releases.NEXT
        assert fleet.version(name) == __version__, "it lies next to the one in use"
    assert fleet.running() == before


def test_an_upgrade_stops_at_the_first_doubt(fleet: Fleet) -> None:
    """The first follower fails to restart, so the other servers are left unchanged."""
    leader = fleet.status()["leader"]
    bad, other = (name for name in fleet.servers if name != leader)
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
            fleet.on(bad, f"rm {BROKEN} && systemctl daemon-reload && systemctl reset-failed")
            fleet.on(bad, "systemctl restart wgmap-server")
        fleet.settle()
    assert recap.code == 2
    assert f"{bad} says that" in recap.output
    assert "the same command continues from here" in recap.output
    assert after == before | {bad: None}
    LOG.info("%s", watched)
    assert watched.unhurt, watched
    # Simulate a play that was interrupted between switching the release and restarting.
    for link, release in (("previous", __version__), ("current", releases.NEXT)):
        fleet.on(other, f"ln -sfn /opt/wgmap/releases/{release} /opt/wgmap/{link}")


def test_the_upgrade_continues_and_is_noticed_by_nobody(fleet: Fleet) -> None:
    with fleet.watch() as watched:
        recap = fleet.play("upgrade")
    LOG.info("%s", watched)
    assert {fleet.version(name) for name in (*fleet.servers, *AGENTS)} == {releases.NEXT}
    assert set(fleet.running().values()) == {releases.NEXT}
    restarted = recap.changed_in("Restart the server with the release")
    assert len(restarted) == len(fleet.servers) - 1, "the first one runs it already"
    assert recap.changed_in("Transfer leadership") == restarted[-1:], "the leader is the last"
    fleet.settle()
    assert watched.unhurt, watched


def test_the_same_upgrade_again_changes_nothing(fleet: Fleet) -> None:
    assert set(fleet.play("upgrade").changed.values()) == {0}


def test_a_rollback_is_noticed_by_nobody(fleet: Fleet, wheelhouses: tuple[Path, Path]) -> None:
    with fleet.watch() as watched:
        fleet.play("rollback")
    LOG.info("%s", watched)
    assert {fleet.version(name) for name in (*fleet.servers, *AGENTS)} == {__version__}
    assert set(fleet.running().values()) == {__version__}
    fleet.settle()
    fleet.wheelhouse = wheelhouses[0]
    assert watched.unhurt, watched


def test_a_rollback_wants_to_know_where_to_after_half_an_upgrade(
    fleet: Fleet, wheelhouses: tuple[Path, Path]
) -> None:
    fleet.wheelhouse = wheelhouses[1]
    fleet.play("upgrade", "--limit", "ms1")
    assert fleet.version("ms1") == releases.NEXT
    recap = fleet.try_play("rollback", "--tags", "servers")
    assert recap.code == 2
    assert "release: say -e release=VERSION" in recap.output
    assert fleet.version("ms1") == releases.NEXT, "nothing was touched"
    back = ("--tags", "servers", "-e", f"release={__version__}")
    assert fleet.play("rollback", *back).changed["ms1"] > 0
    assert set(fleet.play("rollback", *back).changed.values()) == {0}
    assert {fleet.version(name) for name in fleet.servers} == {__version__}
    fleet.wheelhouse = wheelhouses[0]
    fleet.settle()


def test_a_rollback_revives_a_server_whose_release_does_not_start(
    fleet: Fleet, wheelhouses: tuple[Path, Path]
) -> None:
    fleet.wheelhouse = wheelhouses[1]
    fleet.play("upgrade", "--limit", "ms1")
    fleet.wheelhouse = wheelhouses[0]
    program = f"/opt/wgmap/releases/{releases.NEXT}/bin/wgmap-server"
    fleet.on("ms1", f"chmod -x {program} && systemctl restart --no-block wgmap-server")
    fleet.until(lambda: fleet.property("ms1", "wgmap-server", "MainPID") == "0", "it is down")
    try:
        fleet.play("rollback", "--tags", "servers", "-e", f"release={__version__}")
    finally:
        fleet.on("ms1", f"chmod +x {program}")
    assert {fleet.version(name) for name in fleet.servers} == {__version__}
    fleet.settle()


def test_a_deployment_repairs_an_agent_that_cannot_register(fleet: Fleet) -> None:
    wrong = 's|"wgm-tun"|"lo"|'
    fleet.on("a2", f"sed -i '{wrong}' /etc/wgmap/agent.toml")
    fleet.on("a2", "systemctl restart --no-block wgmap-agent")
    fleet.until(lambda: not fleet.agent("a2")["registered"], "it cannot open its interface")
    fleet.play("deploy", "--tags", "agents", "--limit", "a2")
    assert fleet.agent("a2")["registered"]


def test_an_unhealthy_cluster_is_not_touched(fleet: Fleet, wheelhouses: tuple[Path, Path]) -> None:
    fleet.on("ms2", "systemctl stop wgmap-server")
    fleet.wheelhouse = wheelhouses[1]
    before = {name: fleet.property(name, "wgmap-server", "MainPID") for name in ("ms1", "ms3")}
    recap = fleet.try_play("upgrade", "--tags", "servers")
    assert recap.code != 0
    assert "ms2 is unreachable" in recap.output
    assert before == {
        name: fleet.property(name, "wgmap-server", "MainPID") for name in ("ms1", "ms3")
    }
    fleet.wheelhouse = wheelhouses[0]
    fleet.on("ms2", "systemctl start wgmap-server")
    fleet.settle()


def test_an_agent_that_is_off_stops_nobody_else(
    fleet: Fleet, wheelhouses: tuple[Path, Path]
) -> None:
    fleet.site.kill("a3")
    recap = fleet.try_play("deploy")
    assert recap.code == 4, "it says that a host was not reached"
    assert (set(recap.failed.values()), recap.unreachable) == ({0}, {"a3"})
    assert recap.changed["a1"] == recap.changed["ms1"] == 0
    fleet.wheelhouse = wheelhouses[1]
    recap = fleet.try_play("upgrade", "--tags", "agents")
    assert recap.code == 4
    assert (set(recap.failed.values()), recap.unreachable) == ({0}, {"a3"})
    assert {fleet.agent(name)["version"] for name in ("a1", "a2")} == {releases.NEXT}
    fleet.site.boot(["a3"])
    fleet.settle()
    fleet.play("rollback", "--tags", "agents", "-e", f"release={__version__}")
    assert {fleet.agent(name)["version"] for name in AGENTS} == {__version__}
    fleet.wheelhouse = wheelhouses[0]
    fleet.settle()


def test_a_map_server_that_is_off_stops_nobody_else(fleet: Fleet) -> None:
    fleet.site.kill("ms1")
    recap = fleet.try_play("deploy")
    assert recap.code == 4, "it says that a host was not reached"
    assert set(recap.failed.values()) == {0}
    assert "ms1" in recap.unreachable
    assert recap.changed["ms2"] == recap.changed["a1"] == 0
    assert "Start the agent" in recap.output, "the play came to its end"
    fleet.site.boot(["ms1"])
    fleet.settle()


def test_a_machine_that_boots_comes_back_by_itself(fleet: Fleet) -> None:
    with fleet.watch() as watched:
        fleet.site.kill("ms2")
        fleet.site.boot(["ms2"])
        fleet.settle()
    LOG.info("%s", watched)
    assert watched.unhurt, watched


def test_a_server_more_after_a_run_that_was_broken_off(fleet: Fleet) -> None:
    """A half-installed release, as after a lost connection, is completed."""
    half = f"/opt/wgmap/releases/{__version__}"
    fleet.on(SPARE, f"mkdir -p {half}/bin && touch {half}/bin/pip")
    fleet.servers.append(SPARE)
    with fleet.watch() as watched:
        fleet.play("add_server", "-e", f"server={SPARE}")
        fleet.settle()
    LOG.info("%s", watched)
    assert watched.unhurt, watched


def test_a_server_less(fleet: Fleet) -> None:
    with fleet.watch() as watched:
        fleet.play("remove_server", "-e", f"server={SPARE}")
        fleet.servers.remove(SPARE)
        fleet.settle()
    assert watched.unhurt, watched
    assert fleet.on(SPARE, "ls /var/lib/wgmap", check=False) == ""
    assert "wgmap" not in fleet.on(SPARE, "nft list tables")


def test_a_server_comes_to_the_host_of_an_agent_and_leaves_again(fleet: Fleet) -> None:
    tables = fleet.on("a2", "nft list tables | sort")
    assert "wgmap_" in tables
    with fleet.watch() as watched:
        fleet.servers.append("a2")
        fleet.play("deploy")
        fleet.settle()
        # It reads the agent's sockets of wireguard-go again, after the server's were created.
        fleet.on("a2", "systemctl restart wgmap-agent")
        assert set(fleet.play("deploy", "--limit", "a2").changed.values()) == {0}
        fleet.settle()
        agent = fleet.property("a2", "wgmap-agent", "MainPID")
        fleet.play("remove_server", "-e", "server=a2")
        fleet.servers.remove("a2")
        fleet.settle()
    assert watched.unhurt, watched
    assert fleet.property("a2", "wgmap-agent", "MainPID") == agent
    assert fleet.agent("a2")["problems"] == []
    assert fleet.on("a2", "nft list tables | sort") == tables
    assert fleet.on("a2", "wgmap-agent --version && ls /etc/wgmap/agent.toml")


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
    assert watched.unhurt, watched


def test_a_reinstalled_agent_keeps_its_name_and_addresses(fleet: Fleet) -> None:
    before = fleet.peers()["a1"]
    fleet.site.kill("a1")
    fleet.site.wipe("a1")
    fleet.site.boot(["a1"])
    fleet.play("deploy")  # also writes the replaced server into every configuration
    fleet.settle()
    after = fleet.peers()["a1"]
    assert after["prefixes"] == before["prefixes"]
    assert after["control_key"] != before["control_key"]


def test_all_servers_get_new_addresses_at_once(fleet: Fleet) -> None:
    for number, name in enumerate(fleet.servers, RENUMBERED):
        fleet.site.kill(name)
        fleet.site.renumber(name, number)
    fleet.site.boot(fleet.servers)
    fleet.play("deploy")
    fleet.settle()
    listed = json.loads(fleet.on("ms1", "wgmap --json server list"))["servers"]
    assert {entry["name"]: entry["endpoint"] for entry in listed} == {
        name: f"{fleet.site.machines[name].address}:51822" for name in fleet.servers
    }
    fleet.until(lambda: fleet.on("a1", f"ping -nc1 -W2 {eid('a3')}"), "a1 reaches a3")


def installs(fleet: Fleet, name: str) -> bool:
    """Whether a release is being installed on a machine."""
    return fleet.property(name, INSTALLS, "ActiveState") == "active"
