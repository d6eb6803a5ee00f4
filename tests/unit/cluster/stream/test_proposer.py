"""The wall time that the proposer adds to commands."""

import pytest

from support.fakes.cluster_log import ClusterLog
from wgmap_cluster.log.interface import MemberStatus
from wgmap_cluster.state.commands import Expire, decode
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.notes import ServerNote
from wgmap_cluster.stream.proposer import Proposer


@pytest.mark.parametrize("wall_s", [1000, 2**40], ids=["it is ahead", "it is behind"])
async def test_two_servers_outvote_the_clock_of_the_proposing_server(wall_s: int) -> None:
    log = ClusterLog(Machine())
    note = ServerNote(0, True, 0, wall_s=wall_s).encode()
    log.others = {name: MemberStatus(name, connected=True, note=note) for name in ("ms2", "ms3")}
    await Proposer("ms1", log).propose(Expire(5.0))
    assert decode(log.commands[-1]) == Expire(5.0, wall_s=wall_s)
