"""Ansible runs mixed with an operator's manual changes, with packages from an apt repository.

These tests have machines of their own, so this file also runs alone.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from rollout import releases, repository
from rollout.fleet import AGENT_CONFIG, SERVER_CONFIG, Fleet
from rollout.plays import OVERWRITE
from rollout.site import Site
from wgmap import __version__

pytestmark = [pytest.mark.netns, pytest.mark.timeout(1800)]
HOSTS = ("a1", "a2", "a3", "a4")
SUSPENDED = "a4"
LISTEN = "0.0.0.0:9443"


@pytest.fixture(scope="module")
def fleet(packages: Path) -> Iterator[Fleet]:
    with Site() as site:
        fleet = Fleet(site, packages, ["ms1"], HOSTS)
        fleet.variables = {"map_server_admin": {}}
        fleet.agent_variables = {
            "a1": {"agent_idle_timeout_s": 600},
            "a2": {"agent_tags": ["web"]},
            "a3": {},
            SUSPENDED: {"agent_tenant": "acme"},
        }
        with repository.serving(fleet):
            yield fleet


def test_the_pinned_release_is_installed_though_the_repository_has_a_newer_one(
    fleet: Fleet,
) -> None:
    fleet.play("deploy")
    assert {fleet.version(name) for name in ("ms1", *HOSTS)} == {__version__}
    assert all(fleet.agent(name)["registered"] for name in HOSTS)


def test_a_deployment_keeps_manual_settings_that_the_inventory_does_not_set(fleet: Fleet) -> None:
    """The same run also applies a changed inventory, starts an agent, and meets a suspension."""
    certificate = fleet.on("ms1", f"wgmap-server open-api --listen {LISTEN}")
    with fleet.editing("a1", AGENT_CONFIG) as settings:
        settings.setdefault("cache", {})["max_peers"] = 512
    fleet.on("ms1", "wgmap peer set a1 --tag db && wgmap tenant suspend acme")
    fleet.agent_variables["a2"] = {"agent_tags": ["mail"]}
    fleet.on("a3", "systemctl stop wgmap-agent")

    fleet.play("deploy")

    assert fleet.settings("ms1", SERVER_CONFIG)["admin"]["listen"] == LISTEN
    assert fleet.on("ms1", "cat /etc/wgmap/api.crt") == certificate
    fleet.on("ms1", ": < /dev/tcp/127.0.0.1/9443")
    assert fleet.settings("a1", AGENT_CONFIG)["cache"]["max_peers"] == 512
    peers = fleet.peers()
    assert (peers["a1"]["tags"], peers["a2"]["tags"]) == (["db"], ["mail"])
    assert fleet.agent("a3")["registered"]


def test_a_conflict_or_a_deleted_peer_fails_its_host_unless_overwrite_is_set(
    fleet: Fleet,
) -> None:
    def found() -> tuple[float, list[str], bool]:
        peers = fleet.peers()
        timeout_s = fleet.settings("a1", AGENT_CONFIG)["agent"]["idle_timeout_s"]
        return timeout_s, peers["a2"]["tags"], "a3" in peers

    with fleet.editing("a1", AGENT_CONFIG) as settings:
        settings["agent"]["idle_timeout_s"] = 300
    fleet.on("ms1", "wgmap peer set a2 --tag db && wgmap peer delete a3 --yes")

    recap = fleet.try_play("agents")
    assert {name for name, count in recap.failed.items() if count} == {"a1", "a2", "a3"}
    for name, word in (("a1", "agent_idle_timeout_s"), ("a2", "agent_tags"), ("a3", "deleted")):
        assert word in recap.error(name)
        assert " ".join(OVERWRITE) in recap.error(name)
    assert found() == (300, ["db"], False)

    fleet.play("agents", *OVERWRITE)
    assert found() == (600, ["mail"], True)
    assert fleet.agent("a3")["registered"]
    assert fleet.settings("a1", AGENT_CONFIG)["cache"]["max_peers"] == 512
    assert fleet.peers()["a1"]["tags"] == ["db"]


def test_upgrade_and_key_rotation_succeed_with_a_suspended_tenants_host(fleet: Fleet) -> None:
    fleet.until(lambda: not fleet.agent(SUSPENDED)["registered"], "it is cut off")
    fleet.release = releases.NEXT
    fleet.play("upgrade", "--limit", f"ms1,{SUSPENDED}")
    assert fleet.running() == {"ms1": releases.NEXT}
    fleet.until(lambda: fleet.agent(SUSPENDED)["version"] == releases.NEXT, "the agent restarts")
    fleet.play("rotate_keys", "--limit", SUSPENDED)
    fleet.on("ms1", "wgmap tenant resume acme")
    fleet.until(lambda: fleet.agent(SUSPENDED)["registered"], "it registers again")
