"""A leader hands over to a follower that reaches a joining server."""

import asyncio

import pytest

from wgmap_cluster.log.interface import LogStatus, MemberStatus
from wgmap_cluster.log.voters import Member
from wgmap_cluster.replica import newcomers
from wgmap_cluster.stream.notes import ServerNote


class Cluster:
    """The voters ms1, which leads, and ms2, each with tunnels to the given servers."""

    def __init__(self, leader_links: set[str], follower_links: set[str]) -> None:
        self.leader = "ms1"
        self._links = {"ms1": leader_links, "ms2": follower_links}

    def members(self) -> tuple[Member, ...]:
        return Member("ms1", ""), Member("ms2", "")

    async def hand_over(self, target: str | None = None, deadline_s: float = 5.0) -> str:  # noqa: ARG002
        self.leader = target or "ms2"
        return self.leader

    def note(self, name: str = "ms1") -> ServerNote:
        reached = newcomers.newcomers(self._links[name], self)
        return ServerNote(0, authoritative=True, reachable_agents=0, newcomers=reached)

    def status(self) -> LogStatus:
        follower = MemberStatus("ms2", connected=True, note=self.note("ms2").encode())
        return LogStatus(self.leader, 1, 0, {"ms2": follower})


@pytest.mark.parametrize(
    ("leader_links", "follower_links", "leader"),
    [
        ({"ms2"}, {"ms1", "ms3"}, "ms2"),
        ({"ms2"}, {"ms1"}, "ms1"),
        ({"ms2", "ms3"}, {"ms1", "ms3"}, "ms1"),
        ({"ms2", "ms4"}, {"ms1", "ms3"}, "ms1"),
    ],
)
async def test_leadership_is_transferred_if_only_a_follower_reaches_a_joining_server(
    leader_links: set[str], follower_links: set[str], leader: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(newcomers, "CHECK_INTERVAL_S", 0)
    cluster = Cluster(leader_links, follower_links)
    bridging = asyncio.create_task(newcomers.bridge("ms1", cluster, cluster.status, cluster.note))
    for _ in range(10):
        await asyncio.sleep(0)
    assert not bridging.done()
    bridging.cancel()
    assert cluster.leader == leader
