"""Machines move by one minor release, and servers return only until the upgrade is confirmed."""

import json
from typing import Any

import pytest

from support.ansible_plugins import load
from support.lanes import drill
from support.processes.ansible import (
    MACHINE,
    UNREACHABLE,
    ControlHost,
    Done,
    fake_host,
    needs_ansible,
)

RELEASES = load("filter", "releases")
OLDER, OLD, NEW, PATCHED = "1.8.0", "1.9.0", "1.10.0", "1.10.1"
OPEN = {"format_version": 2, "newest_format_version": 3}
CONFIRMED = {"format_version": 3, "newest_format_version": 3}
OFFER = "run: ansible-playbook wgmap.rollout.confirm_upgrade"
INSTALLING = "Install the release]"
WGMAP = """case "$*" in
*status) read -r status <{directory}/status; echo "$status" ;;
*confirm-upgrade) echo >>{directory}/confirmations; {confirm} ;;
esac"""
CONFIRM = """echo '{"format_version": 3, "changed": true}'"""


@pytest.mark.parametrize(
    ("installed", "wanted", "skipped"),
    [
        ("1.9.0-1", "1.9.7", ""),
        ("1.9.3-1+py313.311", "1.10.0rc1", ""),
        ("1.10~rc1-1", "1.9.0", ""),
        ("1.8.0-1~debian12", "1.10.0", "1.9"),
        ("1.7.0-1", "1.10.0", "1.8"),
        ("1.10.0-1", "1.7.0", "1.9"),
        ("1.10.0-1", "2.0.0", ""),
        ("2.0.0-1", "1.10.0", ""),
        ("1.10.0-1", "2.1.0", "2.0"),
        ("3.0.0-1", "1.10.0", "2.0"),
        ("", "1.10.0", ""),
        (None, "1.10.0", ""),
        ("{{ 7 * 7 }}", "1.10.0", ""),
    ],
)
def test_a_move_by_more_than_one_minor_release_names_one_between(
    installed: str | None, wanted: str, skipped: str
) -> None:
    assert RELEASES.skipped_release(installed, wanted) == skipped


def machine(release: str) -> dict[str, Any]:
    """Return the answer of each module on a machine that has a release, and is offered all."""
    names = "wgmap-agent", "wgmap-server"
    offers = [f"{each}-1" for each in (OLDER, OLD, NEW, PATCHED)]
    return MACHINE | {
        "packages": MACHINE["packages"] | dict.fromkeys(names, f"{release}-1"),
        "versions": dict.fromkeys(names, offers),
        "stat": {"exists": False},
    }


class Cluster:
    """The fake servers ms1 and ms2, which run these releases and report these formats."""

    def __init__(
        self,
        control: ControlHost,
        formats: dict[str, int],
        releases: tuple[str, str] = (NEW, NEW),
        confirm: str = CONFIRM,
    ) -> None:
        self._control = control
        runs = dict(zip(("ms1", "ms2"), releases, strict=True))
        well = {"state": "follower", "applied_index": 1, "authoritative": True}
        rows = [well | {"name": name, "version": release} for name, release in runs.items()]
        status = {"leader": "ms1", "servers": rows} | formats
        (control.directory / "status").write_text(json.dumps(status))
        programs = {"wgmap": WGMAP.format(directory=control.directory, confirm=confirm)}
        servers = {
            name: fake_host(control.directory / name, programs=programs, result=machine(release))
            for name, release in runs.items()
        }
        self.groups = {"map_servers": servers}

    def play(self, name: str, *arguments: str, release: str = NEW) -> Done:
        variables = {
            "common_version": release,
            "common_overlay": ["10.66.0.0/16"],
            "common_repository": "https://apt.example.net",
            "common_repository_key": __file__,
            "shared_gateway_address": "192.0.2.100",
            "shared_gateway_seat": 1,
        }
        groups = {group: {"hosts": hosts} for group, hosts in self.groups.items()}
        return self._control.play({"all": {"vars": variables}} | groups, name, *arguments)

    @property
    def confirmations(self) -> int:
        file = self._control.directory / "confirmations"
        return len(file.read_text()) if file.exists() else 0


@pytest.mark.slow
@needs_ansible
class TestRuns:
    """Real playbooks on fake hosts. These keep their release, so a change runs with --check."""

    @pytest.mark.parametrize(("formats", "offers"), [(OPEN, 1), *drill((CONFIRMED, 0))])
    def test_an_upgrade_offers_an_open_confirmation_and_never_makes_it(
        self, control: ControlHost, formats: dict[str, int], offers: int
    ) -> None:
        cluster = Cluster(control, formats)
        played = cluster.play("upgrade")
        assert (played.code, played.output.count(OFFER)) == (0, offers), played.output
        assert cluster.confirmations == 0

    @pytest.mark.parametrize("playbook", ["upgrade", "rollback"])
    def test_no_server_returns_after_the_confirmation(
        self, control: ControlHost, playbook: str
    ) -> None:
        played = Cluster(control, CONFIRMED).play(playbook, release=OLD)
        assert f"the servers cannot return to {OLD}" in played.output
        assert f"Set common_version to {NEW}" in played.output
        assert INSTALLING not in played.output

    @pytest.mark.drill
    @pytest.mark.parametrize(
        ("formats", "runs", "release"),
        [
            pytest.param(OPEN, NEW, OLD, id="before the confirmation"),
            pytest.param(CONFIRMED, PATCHED, NEW, id="within a minor release"),
            pytest.param({"format_version": 2}, OLD, NEW, id="the status has no newest format"),
        ],
    )
    def test_servers_move_to_a_release_that_reads_the_state(
        self, control: ControlHost, formats: dict[str, int], runs: str, release: str
    ) -> None:
        cluster = Cluster(control, formats, (runs, runs))
        played = cluster.play("rollback", "--check", release=release)
        assert played.code == 0, played.output
        assert INSTALLING in played.output.partition("the leader last]")[2]

    @pytest.mark.parametrize(("runs", "release"), [(OLDER, NEW), (NEW, OLDER)])
    def test_no_server_skips_a_minor_release(
        self, control: ControlHost, runs: str, release: str
    ) -> None:
        played = Cluster(control, OPEN, (OLD, runs)).play("upgrade", release=release)
        assert "common_version: ms2 has wgmap-server" in played.output
        assert f"{release} would skip release 1.9." in played.output
        assert INSTALLING not in played.output

    @pytest.mark.drill
    def test_a_shared_gateway_that_would_skip_one_stops_the_run_before_the_servers(
        self, control: ControlHost
    ) -> None:
        cluster = Cluster(control, CONFIRMED, (OLD, OLD))
        cluster.groups["shared_gateways"] = {
            "h1": fake_host(control.directory / "h1", result=machine(OLDER))
        }
        played = cluster.play("upgrade")
        assert f"h1 has wgmap-agent 1.8, so {NEW} would skip release 1.9." in played.output
        assert INSTALLING not in played.output
        played = cluster.play("upgrade", "--check", "--limit", "!h1")
        assert played.code == 0, played.output
        assert INSTALLING in played.output

    @pytest.mark.drill
    def test_an_agent_that_would_skip_one_is_left_out_and_stops_no_server(
        self, control: ControlHost
    ) -> None:
        cluster = Cluster(control, CONFIRMED, (OLD, OLD))
        cluster.groups["agents"] = {
            "h1": fake_host(control.directory / "h1", result=machine(OLDER))
        }
        played = cluster.play("upgrade", "--check")
        assert played.code != 0
        refusal = f"h1 has wgmap-agent 1.8, so {NEW} would skip release 1.9."
        assert played.output.index(INSTALLING) < played.output.index(refusal)

    @pytest.mark.drill
    def test_agents_that_tell_no_release_keep_no_server_from_its_upgrade(
        self, control: ControlHost
    ) -> None:
        cluster = Cluster(control, OPEN, (OLD, NEW))
        cluster.groups["agents"] = {"a1": UNREACHABLE, "a2": fake_host(control.directory / "a2")}
        played = cluster.play("upgrade", "--check")
        assert INSTALLING in played.output
        assert OFFER in played.output

    @pytest.mark.parametrize(
        ("formats", "arguments", "changes", "confirmations"),
        [(OPEN, [], 1, 1), (OPEN, ["--check"], 1, 0), (CONFIRMED, [], 0, 0)],
        ids=["open", "check", "again"],
    )
    def test_only_an_open_confirmation_is_made_and_counts_as_a_change(
        self,
        control: ControlHost,
        formats: dict[str, int],
        arguments: list[str],
        changes: int,
        confirmations: int,
    ) -> None:
        cluster = Cluster(control, formats)
        played = cluster.play("confirm_upgrade", *arguments)
        assert (played.code, played.output.count("changed=1")) == (0, changes), played.output
        assert cluster.confirmations == confirmations

    @pytest.mark.drill
    def test_a_check_names_the_server_that_still_runs_the_previous_release(
        self, control: ControlHost
    ) -> None:
        played = Cluster(control, OPEN, (NEW, OLD)).play("confirm_upgrade", "--check")
        assert played.code != 0
        assert f"different releases: ms1 {NEW}, ms2 {OLD}." in played.output

    @pytest.mark.drill
    def test_a_refused_confirmation_fails_with_the_servers_reason(
        self, control: ControlHost
    ) -> None:
        cluster = Cluster(control, OPEN, confirm="echo ms2 is down >&2; exit 1")
        played = cluster.play("confirm_upgrade")
        assert played.code != 0
        assert 'failed at "Confirm the upgrade": ms2 is down' in played.output
