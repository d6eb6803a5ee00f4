"""Inviting, replacing and removing servers through the admin API, on an in-memory log."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from support.builders.admin_cluster import Cluster, serving, wgmap
from support.builders.state_machine import ORIGIN, invite_server, join_server, server
from support.waiting import eventually
from wgmap.protocol import joining
from wgmap_cluster.replica.members import MemberKeeper
from wgmap_cluster.state.commands import RetireServer
from wgmap_cluster.stream.key_rotation import due_rotation
from wgmap_cluster.stream.notes import ServerNote
from wgmap_cluster.stream.proposer import Proposer


def keeper_of(cluster: Cluster, *, has_votes: bool) -> MemberKeeper:
    log = cluster.log
    parts = cluster.machine, log, log if has_votes else None, Proposer("ms1", log), cluster.apply
    return MemberKeeper(*parts, raft_port=4343, own_note=cluster.note)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        leading = asyncio.create_task(keeper_of(cluster, has_votes=True).run())
        yield cluster
        leading.cancel()


async def test_an_invitation_names_its_server(cluster: Cluster) -> None:
    ended = await wgmap(cluster, "server", "invite", "ms4")
    assert joining.read(ended.out).server == "ms4"
    assert "server ms4" in (await wgmap(cluster, "invitation", "list")).out


async def test_a_lost_server_is_replaced_and_the_command_can_be_repeated(cluster: Cluster) -> None:
    cluster.log.lose("ms3")
    for _ in range(2):
        ended = await wgmap(cluster, "server", "invite", "ms3", "--replace")
        assert joining.read(ended.out).server == "ms3"
    assert list(cluster.machine.state.servers) == list(cluster.log.servers) == ["ms1", "ms2"]


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("invite ms2", "--replace"),
        ("invite ms2 --replace", "ms2 runs"),
        ("invite ms1 --replace", "ms1 runs"),
        ("invite ms9 --replace", "omit --replace"),
        ("invite {host}", "NAME: must be"),
        ("remove ms2", "do not answer: ms3"),
        ("remove ms1", "cannot remove itself"),
        ("remove ms9", "no server named"),
    ],
)
async def test_an_invalid_invite_or_remove_gives_advice_and_changes_nothing(
    cluster: Cluster, command: str, advice: str
) -> None:
    cluster.log.lose("ms3")
    first_key = due_rotation(cluster.machine.state, ())  # A real leader has made it by now.
    assert first_key is not None
    await cluster.apply(first_key)
    before = cluster.machine.copies()
    ended = await wgmap(cluster, "server", *command.split())
    assert ended.code != 0
    assert advice in ended.err
    assert cluster.machine.copies() == before


async def test_a_removal_is_refused_if_the_remaining_quorum_needs_a_dead_server(
    cluster: Cluster,
) -> None:
    async def time_out(_request: bytes) -> None:
        return None

    cluster.log.neighbours["ms3"] = time_out  # Its connection has not ended yet.
    refused = await wgmap(cluster, "server", "remove", "ms2")
    assert "do not answer: ms3" in refused.err
    assert not cluster.machine.state.servers["ms2"].retiring
    del cluster.log.neighbours["ms3"]
    assert (await wgmap(cluster, "server", "remove", "ms2")).code == 0


async def test_without_a_quorum_a_replacement_points_to_the_recovery(cluster: Cluster) -> None:
    cluster.log.quorum = False
    ended = await wgmap(cluster, "server", "invite", "ms3", "--replace")
    assert "docs/operate/recovery.md" in ended.err


async def test_status_names_a_server_that_has_no_vote_yet(tmp_path: Path) -> None:
    async with serving(tmp_path / "admin.sock") as cluster:
        await wgmap(cluster, "server", "invite", "ms4")
        [invitation] = cluster.machine.state.invitations
        await cluster.apply(join_server(server(4), invitation))
        [problem] = cluster.api.status.show_status()["problems"]
    assert problem["what"] == "ms4 is joining, and has no vote yet"


async def test_an_invitation_lists_voters_rather_than_servers_that_never_ran(
    tmp_path: Path,
) -> None:
    async with serving(tmp_path / "admin.sock") as cluster:
        voters = {row.control_key for row in cluster.machine.state.servers.values()}
        for number in range(4, 10):
            await cluster.apply(invite_server(f"ms{number}"))
            await cluster.apply(join_server(server(number)))
        invitation = joining.read((await wgmap(cluster, "invite")).out)
    assert {listed.key for listed in invitation.servers} == voters


async def test_a_server_keeps_its_vote_until_it_has_reported_its_relayed_bytes(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("wgmap_cluster.replica.members.USAGE_WAIT_S", 3600)
    looks = []
    owes = True

    def notes(_status: object) -> dict[str, ServerNote]:
        looks.append("ms3" in cluster.log.servers)
        return {"ms3": replace(cluster.note(), owes_usage=owes)}

    monkeypatch.setattr("wgmap_cluster.replica.members.connected_notes", notes)
    await cluster.apply(RetireServer("ms3", ORIGIN))
    await eventually(lambda: len(looks) > 2)
    assert all(looks)
    owes = False
    await eventually(lambda: "ms3" not in cluster.machine.state.servers)


async def test_on_etcd_a_removal_needs_no_majority_and_leader_transfer_is_refused(
    tmp_path: Path,
) -> None:
    async with serving(tmp_path / "admin.sock", has_votes=False) as cluster:
        log = cluster.log
        leading = asyncio.create_task(keeper_of(cluster, has_votes=False).run())
        log.lose("ms2")
        log.lose("ms3")
        removed = await wgmap(cluster, "server", "remove", "ms3")
        repeated = await wgmap(cluster, "server", "remove", "ms3")
        refused = await wgmap(cluster, "server", "transfer-leader")
        leading.cancel()
    assert (removed.code, repeated.code) == (0, 1)
    assert list(cluster.machine.state.servers) == ["ms1", "ms2"]
    assert refused.code == 1
    assert "any server can be stopped" in refused.err
