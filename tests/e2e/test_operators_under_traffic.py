"""Renames, backups and restores do not disturb traffic, and are recorded in the audit trail."""

import contextlib
import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from support.lab import Lab, add_anew, running_lab
from support.signals import kill
from support.waiting import wait_until
from wgmap.addresses import host_prefix
from wgmap.errors import WgmapError
from wgmap.wg import keyfile
from wgmap_agent.config import load
from wgmap_chaos.lab import daemons, founding
from wgmap_chaos.lab.inventory import AgentEntry, ServerEntry

pytestmark = pytest.mark.netns


@contextmanager
def lossless_pings(source: AgentEntry, target: AgentEntry, output: Path) -> Iterator[None]:
    """Ping before, during and after the block, and assert that every request is answered."""

    def answered() -> set[int]:
        return set(map(int, re.findall(r"icmp_seq=(\d+) .*time=", output.read_text())))

    argv = ["ip", "netns", "exec", source.netns, "ping", "-n", "-i", "0.02", str(target.eids[0])]
    with output.open("w") as file, subprocess.Popen(argv, stdout=file) as ping:
        try:
            wait_until(answered, "the first reply")
            yield
            last = max(answered()) + 25
            wait_until(lambda: max(answered()) >= last, "the replies continue")
            assert set(range(1, last)) - answered() == set(), "requests were lost"
        finally:
            ping.kill()


@pytest.mark.guarantee
@pytest.mark.slow
def test_renaming_a_peer_costs_no_packet(lab: Lab, tmp_path: Path) -> None:
    """a1 pings a2 while a2 is renamed at one server, and renamed back at another."""
    source, target = lab.file.agents[:2]
    assert lab.ping(source, target) is not None
    first, second, _ = lab.file.servers
    with lossless_pings(source, target, tmp_path / "pings"):
        lab.wgmap("peer", "set", target.name, "--name", "renamed", server=first)
        try:
            lab.settle()
            shown = json.loads(lab.wgmap("peer", "show", "renamed", "--json", server=second))
            assert shown["registered"]
            assert "renamed" in [peer["name"] for peer in lab.agent_status(source)["peers"]]
        finally:
            lab.wgmap("peer", "set", "renamed", "--name", target.name, server=second)
            lab.settle()
    lab.forget(source, target)
    assert lab.ping(source, target) is not None


@pytest.mark.guarantee
def test_a_host_that_was_enrolled_by_key_follows_a_new_prefix(lab: Lab) -> None:
    source, target = lab.file.agents[:2]
    address = target.eids[0] + 100
    try:
        lab.wgmap("peer", "set", target.name, f"--prefix={address}")
        lab.settle()
        assert lab.ping(source, target, eid=address) is not None
        saved = (host_prefix(address),)
        wait_until(lambda: load(target.config).agent.prefixes == saved, "the identity is saved")
    finally:
        lab.wgmap("peer", "set", target.name, *(f"--prefix={eid}" for eid in target.eids))
        lab.settle()
    assert lab.ping(source, target) is not None


def test_a_backup_is_taken_at_any_server(lab: Lab, tmp_path: Path) -> None:
    for server in lab.file.servers:
        file = tmp_path / server.name
        value = json.loads(lab.wgmap("backup", str(file), "--json", server=server))
        assert (value["server"], value["peers"]) == (server.name, len(lab.file.agents))
        assert value["mappings"] == sum(len(agent.eids) for agent in lab.file.agents)


def test_events_and_the_audit_trail_name_the_enrolled_peers(lab: Lab) -> None:
    lines = lab.wgmap("events", "--json").splitlines()
    subjects = {json.loads(line)["subject"] for line in lines}
    assert subjects >= {agent.name for agent in lab.file.agents}
    rows = json.loads(lab.wgmap("audit", "--json"))
    enrolled = {row["subject"] for row in rows if row["action"] == "enrol"}
    assert {agent.name for agent in lab.file.agents} <= enrolled


@pytest.mark.guarantee
@pytest.mark.slow
def test_the_audit_trail_names_the_server_and_outlives_the_leader(lab: Lab) -> None:
    """Each server makes one change. The leader is last, and is killed right afterwards."""
    leader = next(server for server in lab.file.servers if server.name == lab.status()["leader"])
    others = [server for server in lab.file.servers if server != leader]
    peer = lab.file.agents[3].name
    name = lab.file.agents[3].name
    last = trail(lab, leader)[-1]["number"]
    for server in (*others, leader):
        renamed = f"{peer}-{server.name}"
        lab.wgmap("peer", "set", name, "--name", renamed, server=server)
        name = renamed
    kill(*lab.pids(leader.name))
    try:
        told = [trail(lab, server, last) for server in others]
        assert [row["server"] for row in told[0]] == [server.name for server in (*others, leader)]
        assert name in str(told[0][-1])
        assert comparable(told[0]) == comparable(told[1])
    finally:
        lab.start_servers()
        wait_until(lambda: lab.status(leader)["leader"] or None, "it is one of them again")
        lab.wgmap("peer", "set", name, "--name", peer, server=others[0])
    again = wait_until(lambda: trail(lab, leader, last)[:3] or None, "it knows what it did")
    assert comparable(again) == comparable(told[0])


def trail(lab: Lab, server: ServerEntry, since: int | None = None) -> list[dict[str, Any]]:
    """Wait until a server answers, and return its audit trail."""
    limits = [] if since is None else ["--since", str(since)]
    text = wait_until(
        lambda: lab.wgmap("audit", "--json", *limits, server=server, check=False) or None, "audit"
    )
    rows: list[dict[str, Any]] = json.loads(text)
    return rows


def comparable(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Remove the times, which come from each server's own clock."""
    return [{key: value for key, value in row.items() if key != "time"} for row in rows]


@pytest.mark.drill
def test_restoring_all_servers_from_backups_loses_no_packet(tmp_path: Path) -> None:
    """All servers lose their state and are restored from backups, without losing a packet."""
    with running_lab(tmp_path / "lab", "--agents", "2") as lab:
        source, target = lab.file.agents
        assert lab.ping(source, target) is not None
        before = lab.status()["cluster_id"]
        keys = _backups(lab, tmp_path)
        with lossless_pings(source, target, tmp_path / "pings"):
            _lose_everything(lab, keys)
            # The second server founds it, and must get the address that agents know it by.
            first, founder, third = lab.file.servers
            founding.init(founder.netns, founder.config)
            daemons.start(lab.paths, founder.name, founder.netns, "wgmap-server")
            # Agents that the empty cluster finds on its interfaces do not count.
            counts = wait_until(lambda: _all_counts(lab, founder), "it says how many it reaches")
            assert counts == [0]
            restore = "restore", str(tmp_path / "ms2"), f"--decrypt-with={tmp_path}/operator.key"
            view = json.loads(lab.wgmap(*restore, "--json", server=founder))
            assert (view["backup_of"], view["servers_rekeyed"]) == (before, [])
            for server in (first, third):
                add_anew(lab, server, inviter=founder)
            _wait_back(lab)
        assert lab.status()["cluster_id"] != before
        lab.forget(source, target)
        assert lab.ping(source, target) is not None, "the first packet once the status says so"


def _backups(lab: Lab, directory: Path) -> Path:
    """Back up each server with its keys, and extract the keys; return their directory."""
    operator = keyfile.load_or_create(directory / "operator.key")
    for server in lab.file.servers:
        file = directory / server.name
        lab.wgmap("backup", str(file), "--encrypt-to", str(operator.public), server=server)
        unseal = ("--decrypt-with", str(directory / "operator.key"))
        lab.wgmap("restore", str(file), *unseal, "--keys-dir", str(directory / "keys"))
    return directory / "keys"


def _lose_everything(lab: Lab, keys: Path) -> None:
    servers = lab.file.servers
    kill(*(pid for server in servers for pid in lab.pids(server.name)))
    for server in servers:
        shutil.rmtree(server.state_dir)
        server.state_dir.mkdir(mode=0o700)
        for path in (keys / server.name).iterdir():
            shutil.copy(path, server.state_dir)


def _wait_back(lab: Lab) -> None:
    """Wait until every server reaches both agents again.

    An idle agent sends nothing, so WireGuard needs up to two minutes to replace its session.
    """
    wait_until(lambda: reachable(lab) == [2, 2, 2] or None, "the agents are back", 180.0)


def _all_counts(lab: Lab, server: ServerEntry) -> list[int | None] | None:
    """Return the reachable agents of each server that ``server`` knows, once all are reported."""
    with contextlib.suppress(WgmapError):
        counts = [row["reachable_agents"] for row in lab.status(server)["servers"]]
        return None if None in counts else counts
    return None


def reachable(lab: Lab) -> list[int | None]:
    """Return the number of agents that each server reports as reachable."""
    return [server["reachable_agents"] for server in lab.status()["servers"]]
