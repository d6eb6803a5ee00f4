"""The commands `invite` and `invitation`."""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from support.builders import state_machine
from support.builders.admin_cluster import Cluster, serving, wgmap
from wgmap.protocol import joining
from wgmap_cluster.state.commands import Join


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        yield cluster


async def test_an_invitation_has_three_servers_and_its_keys(cluster: Cluster) -> None:
    ended = await wgmap(cluster, "invite", "node{n}", "--uses", "100", "--valid", "2d")
    invitation = joining.read(ended.out)
    listed = json.loads((await wgmap(cluster, "invitation", "list", "--json")).out)
    (row,) = listed
    note = f"invitation {row['id']}: 100 hosts, within 2 d; on the host: sudo wgmap-agent join"
    assert ended.err == f"wgmap: {note}\n"
    assert (row["state"], row["joined"], row["uses"], row["last"]) == ("open", 0, 100, None)
    servers = {
        (str(server.endpoints[0]), invitation.control_address(server))
        for server in invitation.servers
    }
    rows = map(state_machine.server, (1, 2, 3))
    assert {at.packed for _, at in servers} == {row.control_address for row in rows}
    keys = [bytes(key.public) for key in invitation.private_keys()]
    assert set(map(state_machine.address_of, keys)) == set(cluster.machine.state.invited)


async def test_withdrawing_an_invitation_marks_it_withdrawn_and_lists_its_joined_hosts(
    cluster: Cluster,
) -> None:
    await wgmap(cluster, "invite", "--uses", "2")
    (invitation,) = cluster.machine.state.invitations
    await cluster.apply(Join(invitation, state_machine.key(1), "web1", state_machine.ORIGIN))
    ended = await wgmap(cluster, "invitation", "withdraw", invitation)
    assert ended.out.splitlines()[1].split() == [
        invitation,
        "{host}",
        "default",
        "1",
        "of",
        "-",
        "web1",
        "withdrawn",
        "-",
    ]
    ended = await wgmap(cluster, "invitation", "withdraw", "nobody")
    assert (ended.code, ended.err) == (1, "wgmap: no such invitation: nobody\n")


@pytest.mark.parametrize("wrong", [("--valid", "soon"), ("--uses", "0"), ("a b",), ("{name}",)])
async def test_invite_with_invalid_values_exits_with_2(
    cluster: Cluster, wrong: tuple[str, ...]
) -> None:
    assert (await wgmap(cluster, "invite", *wrong)).code == 2
    assert not cluster.machine.state.invitations
